"""
The client side of maps and counters. The members' side is in `coordlib.machine.maps`.

Start with `map`, or with `async_map` for asyncio. Both run the operations in `base`, whose `backends` either send
requests or buffer them in a transaction. `sequential` and `eventual` implement the weaker consistency levels. `watches`
delivers what `changes` fetches, and `batches` writes several keys conditionally.
"""
