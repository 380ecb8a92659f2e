"""
Event streams on the caller's side. The members' side is `coordlib.machine.streams`.

Begin with `stream`, whose `backends` send the requests. `events` encodes events, `subscriptions` follows new ones, and
`aggregates` loads objects from them.
"""
