"""
The client side of event streams. The members' side is in `coordlib.machine.streams`.

Start with `stream`, which has the public classes. They send their requests through `backends`. `events` encodes events,
`subscriptions` follows new events, and `aggregates` rebuilds objects from their events.
"""
