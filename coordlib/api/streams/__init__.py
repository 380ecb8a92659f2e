"""
The client side of event streams. The members' side is in `coordlib.machine.streams`.

The modules of this package, in an order for reading:

* `stream` has the public classes, and `events` has the forms that an event takes.
* `backends` sends their requests, or buffers them in a transaction. `packing` converts events to the cluster's format.
* `reading` fetches stored events, and `subscriptions` follows new ones. Both select them with `filtering` and
  `selection`. `gate` holds an event back until the database rows of its transaction are visible.
* `event_decorator` declares events. `event_types` encodes them, and `event_methods` builds them from method calls.
* `aggregates` has objects that are built from events. `repositories` loads and saves them, and uses `snapshots`.
  `states` copies and compares them.
"""
