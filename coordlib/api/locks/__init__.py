"""
Locks on the caller's side. The members' side is `coordlib.machine.locks`.

Begin with `lock`. `grants` has what a holder gets, `kinds` the reentrant and shared locks, and `cache` keeps a lock in the
process between two uses.
"""
