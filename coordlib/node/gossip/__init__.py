"""
The gossip protocol, by which the replicas of eventual maps exchange their changes. This package performs no I/O.

An eventual map accepts writes on any node without a quorum, so the nodes must pass those writes on to each other.

Each node keeps a replica of the maps, which numbers its changes 1, 2, 3 and so on (see `coordlib.eventual.replica`). A
node follows a peer by asking it, again and again, for the changes after the last number that it has received. That
position is its *cursor*. If there is nothing new, the query waits at the peer until there is::

    asker ──── GossipQuery(since 7) ────▶ peer         has nothing newer, so the query waits
                                          peer         a key changes, and the change gets number 8
          ◀─── GossipReply(since 8, key) ──
          ──── GossipQuery(since 8) ────▶              also acknowledges change 8

A lost message is simply requested again, and a new replica starts at 0. Each member polls every other member. A client
polls one member, which polls it back.

The modules, in reading order:

* `exchange`: the polling and answering that clients and members share.
* `client`: how a client chooses its member, and downloads a map that it opens.
* `flushes`: the flushes that are waiting in a client.
* `member`: how a member answers many peers, and completes their flushes.
* `saving`: which changes a member has written to its disk.
* `horizon`: when a replica may forget that a key was deleted.

They use these terms:

* A cursor names the peer's run as well as the number of a change.
* A change is *safe* once it is on a member's disk or in etcd. A *flush* is a client's wait for its changes to be safe.
* A replica was *in sync* at a given time if it has every change that a majority of the members had at that time.
* A replica remembers a deletion for a few days, so that a stale copy of the key cannot bring the key back. Its
  *horizon* is a time before which deletions may have been forgotten, by that replica or by another one.
* A replica *resyncs* if it was out of sync for so long that it may have missed such a deletion. It then reads
  everything that a member has, and deletes the old writes that the member does not have.
"""
