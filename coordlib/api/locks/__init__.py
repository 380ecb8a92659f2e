"""
The caller's side of locks. The replicated side is `coordlib.machine.locks`.

Start with `lock`, which follows a lock from the `with` statement to the request and back. Its asyncio version is in
`async_lock`. `spec` validates the arguments, `grants` documents what a holder receives, and `kinds` adds reentrant
locks, semaphores and read-write locks. `inspection` contains the operations that inspect or break a lock, and `locked`
contains `try_lock` and the decorator.
"""
