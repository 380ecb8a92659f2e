"""
The caller's side of locks. The replicated side is `coordlib.machine.locks`.

Start with `lock`, which follows a lock from `with` to the request and back, and has its asyncio twin in `async_lock`.
`spec` validates the arguments, `grants` documents what a holder receives, and `kinds` adds reentrant locks, semaphores and
read-write locks. `inspection` has the operations that look at a lock or break it, and `locked` has `try_lock` and the
decorator.
"""
