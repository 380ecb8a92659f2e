"""
Maps and counters on the caller's side. The members' side is `coordlib.machine.maps`.

Begin with `map`, whose `backends` send the requests, or buffer them in a transaction. `sequential` and `eventual` are the
weaker levels of consistency. `watches` follows changes, and `batches` writes several keys under conditions.
"""
