"""
The replicated state, and the state machine that applies the log to it.

Start reading at `machine.Machine`. Each kind of state has its own module: sessions, members, locks, maps, ids,
transactions, services, counters and streams. `kind` defines what they have in common, and `commands` defines how their
commands are encoded.
"""
