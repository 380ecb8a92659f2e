"""
Two-phase commit: participants, the decision, and recovery after failures.

The initiator's participants are its own databases, the hosted services that it calls, and the applications that it
calls with an exported transaction, for example over HTTP. A transaction is *doomed* if it is still running, but can no
longer commit.

To commit, the initiator asks each participant to prepare. It then sends DECIDE, a single entry of the replicated log,
which `machine/transactions.py` applies. A process that is in doubt about the outcome sends RESOLVE, which aborts the
transaction unless it has been decided already.

Start reading at `commit` (the initiator's side), then `service_branches` (a participant's side) and `recovery`. All
three are written as generators that yield requests and the application's own I/O. `gtid` explains how transactions and
their branches are named. `effects` and `savepoints` decide what a partial rollback means for the commit.
`callee_events` brings the events that callees append into the decision.

This package has no threads, tasks, sockets or clocks of its own. The database adapters are in `coordlib.databases`.
"""
