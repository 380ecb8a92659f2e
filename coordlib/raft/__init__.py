"""
An implementation of Raft without I/O, in which each member of a group is a plain object. This docstring is its manual.

Raft makes the members agree on one log of commands. In coordlib, the caller of this package is
`node.disk_log.replicated_log`. Time is measured in *ticks*, which are milliseconds in production.

A *pre-vote* is a trial election, which changes no node's term or vote. A node holds one before it campaigns, so that it
does not disrupt the group with an election that it cannot win. A *round* is a numbered broadcast of heartbeats.

Start with `rawnode.RawNode`, which is the only interface that callers use. Each module owns its part of the state:

============  ============================================================================  ====================
module        does                                                                          begin with
============  ============================================================================  ====================
`rawnode`     votes, campaigns and changes roles; orders writes and messages                `_answer_vote`
`leader`      sends entries, counts acknowledgements, commits; exists while a node leads    `advance_commit`
`follower`    accepts entries and snapshots from a leader, and acknowledges them            `handle_append`
`log`         holds the newest entries, tracks all of them, truncates conflicts             `RaftLog.merge`
`election`    tracks timers, received votes and the promise not to vote for others          `ElectionState`
`patience`    lengthens the timeouts while disks are slow                                   `Patience`
`progress`    tracks how much of the log each member, and a quorum, has stored              `ProgressTracker`
`reads`       queues reads that wait for a quorum, and holds the leader's lease             `ReadQueue`
============  ============================================================================  ====================

The caller owns the clock, the randomness, the disk, the network and the replicated state machine. It passes
input to the node, and collects the resulting work in batches, each of which is called a *Ready*. It runs this loop::

    node = RawNode(config, hard_state=..., snapshot=..., entries=..., read_entries=..., now=clock(), ...)
    while True:
        wait(until=node.deadline)
        for sender, message in waiting_messages():
            node.step(sender, message)
        ...                                     # propose, request_read, report_reachable, ...
        node.tick(clock())                      # read the clock after the last step
        while node.has_ready():
            ready = node.ready()
            send(ready.messages)                # may be sent before the write
            write_and_sync(ready.hard_state, ready.entries, ready.snapshot)
            send(node.persisted(ready))         # must not be sent before the write
            if ready.snapshot: restore_machine(ready.snapshot)
            apply(ready.committed)              # in order; then answer ready.reads

The caller MUST:

1. Make each Ready durable before calling `persisted`. Write `hard_state`, `entries` and the reset of the log after
   `snapshot` either atomically or in that order. Call `persisted` for every Ready, in order. Several may be
   outstanding, so that the disk can be written on a separate thread.
2. Send the messages that `persisted` returns only after that call. Messages may be lost, duplicated or reordered in
   transit, but they must not be altered, and `step` must be given their true sender.
3. Stop permanently if a write fails. This is safe, because no vote or acknowledgement that depends on that write has
   been sent.
4. Restore the state machine to `snapshot` before applying `committed` from the same or a later Ready.
5. Step all waiting messages before calling `tick`, and read the clock only after that. The node assumes that
   each message arrived no later than the time given to the next `tick`.
6. Answer a read in `reads` only once the state machine has applied the log up to the index that comes with the read.
   Reads in `failed_reads` were not performed.
7. Call `report_snapshot` when each transfer requested by `snapshots_wanted` has finished or failed. Step an
   InstallSnapshot only once its file is complete and durable on this node.
8. Provide `random_ticks` from a source that differs between members.
9. Call `report_reachable` when a follower has restarted, and step no messages from its previous run after that. The
   follower may have lost entries that it had acknowledged, so it commits nothing until the leader has compared
   their logs again, which this call prompts the leader to do.

docs/internals/divergence.md explains where this implementation differs from the paper, and why that is safe.

Source: Ongaro, Ousterhout, "In Search of an Understandable Consensus Algorithm" (Raft), and Ongaro,
"Consensus: Bridging Theory and Practice" (Thesis). The shape of the loop is etcd-io/raft's.
"""
