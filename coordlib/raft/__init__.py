"""Raft without I/O: one member of one group as a value. This is its manual.

Where to begin: with `rawnode.RawNode`, which is all that callers use. Its parts own their fields:

============  ============================================================================  ====================
module        does                                                                          begin with
============  ============================================================================  ====================
`rawnode`     votes for others, campaigns, roles; in which order writes and messages leave  `_answer_vote`
`leader`      sends entries, counts acknowledgements, commits; exists while a node leads    `advance_commit`
`follower`    takes entries and snapshots over from a leader, and acknowledges them         `handle_append`
`log`         holds the entries and how far each has come; truncates conflicts              `RaftLog.merge`
`election`    timers, votes received, the promise not to vote for others                    `ElectionState`
`progress`    what the leader knows of each member, and what a quorum has reached           `ProgressTracker`
`reads`       reads that wait for a quorum, and the leader's lease                          `ReadQueue`
============  ============================================================================  ====================

The caller owns the clock, the randomness, the disk, the network and the replicated machine. Its loop::

    node = RawNode(config, hard_state=..., snapshot=..., entries=..., random_ticks=..., now=clock())
    while True:
        wait(until=node.deadline)
        for sender, message in waiting_messages():
            node.step(sender, message)
        ...                                     # propose, request_read, report_reachable, ...
        node.tick(clock())                      # read the clock after the last step
        while node.has_ready():
            ready = node.ready()
            send(ready.messages)                # may leave before the disk
            write_and_sync(ready.hard_state, ready.entries, ready.snapshot)
            send(node.persisted(ready))         # must not leave before the disk
            if ready.snapshot: restore_machine(ready.snapshot)
            apply(ready.committed)              # in order; then answer ready.reads

The caller MUST

1. make each Ready durable before it calls `persisted`: `hard_state`, `entries` and the restart after `snapshot`, in
   one atomic step or in this order. It must call `persisted` for every Ready, in order. Several may be outstanding,
   so that the disk may work on its own thread.
2. send the messages of `persisted` no earlier. Messages may be lost, repeated and reordered on the way. They must
   not be altered, and `step` must be told their true sender.
3. stop for good when a write fails. No promise depends on that write yet.
4. restore the machine to `snapshot` before it applies `committed` of the same or a later Ready.
5. step all waiting messages before it calls `tick`, and read the clock after that.
6. answer a read of `reads` only when the machine has applied its read index. A read of `failed_reads` was not done.
7. report the end of every transfer that `snapshots_wanted` asked for, with `report_snapshot`. It must step an
   InstallSnapshot only when its file is complete and durable here.
8. give `random_ticks` from a source that differs between members.
9. call `report_reachable` when a follower has started anew, and step no message of its earlier run after that. The
   follower may have lost entries that it had acknowledged, and commits nothing before it is probed.

docs/internals/divergence.md says where we differ from the paper, and why that is safe.

Source: Ongaro, Ousterhout, "In Search of an Understandable Consensus Algorithm" (Raft), and Ongaro,
"Consensus: Bridging Theory and Practice" (Thesis). The shape of the loop is etcd-io/raft's.
"""
