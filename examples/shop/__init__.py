"""A shop whose two web services share a transaction. Start it with `make shop`, and see README.md."""
