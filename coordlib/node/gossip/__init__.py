"""
The gossip protocol, by which the replicas of eventual maps exchange their changes. This package performs no I/O.

Start with `exchange`, the polling that both roles share. `client` and `member` complete it for each role. `horizon`
decides when deletions may be forgotten, and `saving` tracks what a member has written to its disk.

Each member polls every other member. A client polls one member, which polls it back. A query is a long poll with a
cursor: it waits until there is something new, and the reply carries the next cursor. As a result nothing is sent twice
or echoed back, a lost message is simply requested again, and a new replica starts at 0::

    asker ──── GossipQuery(since 7) ────▶ peer         has nothing newer, so the query waits
                                          peer         a key changes, and the change gets number 8
          ◀─── GossipReply(since 8, key) ──
          ──── GossipQuery(since 8) ────▶              also acknowledges change 8

**New maps.** A client has only the maps that it has opened. It *downloads* a new one with a separate cursor and with
queries that do not wait, and resumes polling when all maps are loaded. The member skips the rows of other maps in bulk,
so a download hardly depends on their size. A member that is out of sync may still be receiving the maps itself, so the
client then repeats the download with another member, if it has one.

**Flushes.** A change is *safe* once it is on a member's disk or in etcd. While a flush is waiting, the client sets a
flag in its replies, and its member then sets the flag in its replies to the other members. Each of them saves
immediately and reports back which of the sender's changes are safe, so the fastest disk completes the flush. A backlog
that takes several replies only counts once the last one has arrived, because a key that is overwritten moves to the end
of the backlog.

**Unresponsive members.** A member follows each reply from a client with a new query. If that query does not arrive, the
client switches to another member, which reads everything the client has. The client keeps the former member's last
query, and answers it if it switches back. A client also leaves a member that is cut off from the others, which it
notices because the time at which that member was last in sync with a majority stops advancing.

**Forgetting deletions.** Deletions are remembered for `eventual_memory_ms`, so a replica that was away for longer may
still have a deleted key. Each replica therefore has a *horizon*: a time before which deletions may have been forgotten
somewhere.

* A member raises its horizon to a time that is old enough, provided that a majority then had all of this member's
  changes. Only deletions among those changes are forgotten, and only if their stamps are also before the horizon.
* A replica adopts a peer's higher horizon if it has been *in sync* with a majority since that time, because it has then
  received all of those deletions. Otherwise it *resyncs*: it reads everything the peer has, and then deletes the keys
  that are older than the horizon and that the peer does not have.

Invariant: a replica only accepts changes from peers that have received every deletion it has forgotten, so that they
cannot bring a deleted key back. That is true of a peer whose horizon is at least its own. It is also true of a member
that has been in sync since the horizon, which matters to a client: the member that gave it its horizon may have died
before passing that on.
"""
