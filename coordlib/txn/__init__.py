"""
Two-phase commit: participants, the decision, and recovery after failures.

Start reading at `commit` (the initiator's side), then `service_branches` (a participant's side) and `recovery`. All
three are written as generators that yield requests and the application's own I/O. The decision is a single entry of the
replicated log, which `machine/transactions.py` applies. `gtid` explains how transactions (*gtid*) and their branches
(*bqual*) are named.

This package has no threads, tasks, sockets or clocks of its own. The database adapters are in `coordlib.databases`.
"""
