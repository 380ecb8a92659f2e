"""
The client side of event streams. The members' side is in `coordlib.machine.streams`.

Start with `stream`, whose `backends` send the requests. `events` encodes events, `subscriptions` follows new events,
and `aggregates` rebuilds objects from their events.
"""
