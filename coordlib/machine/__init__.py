"""
The replicated state, and the state machine that applies the Raft log to it.

Every member of the cluster applies the same *commands* from the log in the same order, and so has the same state.

Start reading at `machine.Machine`. Each kind of state has its own module: sessions, members, locks, maps, ids,
transactions, services, counters and streams. `kind` defines what they have in common, and `commands` defines how their
commands are declared and encoded.
"""
