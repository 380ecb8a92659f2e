"""
Locks on the caller's side. The members' side is `coordlib.machine.locks`.

Begin with `lock`. `grants` has what a holder gets, `holds` says what a release ends, and `kinds` has the reentrant and shared
locks. `cache` and `recall` are for `keep=True` alone.
"""
