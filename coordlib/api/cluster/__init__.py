"""
The handles that an application holds, and their lifecycle.

Begin with `cluster`, or with `async_cluster` for asyncio. `base` has the constructors of both. `runtime` starts and closes
them, also in forked children.
"""
