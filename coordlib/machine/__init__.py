"""
The replicated state, and the state machine that applies the Raft log to it.

Every member of the cluster applies the same commands from the log in the same order, and so has the same state.

Start reading at `machine.Machine`. Each kind of state has its own module: sessions, members, locks, maps, ids,
transactions, services, counters and streams. `kind` defines what they have in common, and `commands` defines how their
commands are declared and encoded.

The modules share these terms:

* An *acquisition* is one request for one or more locks, which either holds them or is queued for them.
* A map's *history* is the list of its recent changes, which serves watches and reads of the past.
* An id generator has numbered *workers*. A process takes a *lease* on a worker, and mints ids within its window.
* A transaction's *conditions* are the checks that must hold at its commit, such as "this key is unchanged".
* A participant is *pending* until it has carried out the transaction's decision.
"""
