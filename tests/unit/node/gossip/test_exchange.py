"""Test one replica's gossip with scripted peers, message by message. `test_gossip.py` covers whole clusters.

A replica may have forgotten deletions that are older than its "horizon".
"""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from coordlib.config.model import Tuning
from coordlib.errors import ClusterClosed
from coordlib.eventual.clock import time_of
from coordlib.eventual.log import KeyChange, Place
from coordlib.eventual.replica import Usage
from coordlib.eventual.strategies.base import Stamp
from coordlib.eventual.strategies.last_writer_wins import LastWriterWins
from coordlib.node.actions import SaveStates, Source
from coordlib.node.gossip.client import CONNECT_MS, SILENT_MS, ClientGossip
from coordlib.node.gossip.exchange import BATCH_MS, ROUND_MS
from coordlib.node.gossip.horizon import CHECKPOINTS
from coordlib.node.gossip.member import CLIENT_MS, MemberGossip
from coordlib.node.gossip.saving import SAVE_AGAIN_MS, SAVE_MS, SavedMaps
from coordlib.operations.request import Request
from coordlib.wire.messages import GossipQuery, GossipReply, RequestKind
from tests.support.replicas import WALL_MS, new_replica

LWW = LastWriterWins()
MEMORY_MS = 8000
HORIZON_MS = WALL_MS + MEMORY_MS
LONG_AGO_MS = 1  # a time at which a member was in sync; 0 would mean never
NOTHING, THEIRS = Place(0, 0), Place(2, 9)


def run_of(source: Source) -> int:
    return THEIRS.run if isinstance(source, str) else 3


class Node:
    """
    The gossip node under test. The test plays its peers, the members "a" and "b".

    The node starts with one key for each letter of `keys`, and has already sent its first queries. If `is_member` is
    true, it has queried both peers. Otherwise it is a client and has queried only "b".
    """

    def __init__(
        self, keys: str = "xy", *, is_member: bool = True, quorum: int = 2, saved: SavedMaps | None = None
    ) -> None:
        self.now, self.members = 0, ["a", "b"]
        self.queries: dict[Source, GossipQuery] = {}  # the latest query sent to each peer
        self.replies: dict[Source, GossipReply] = {}
        self.out = Mock(send_to=self._send, completed=[], save=None)
        self.replica = new_replica(1, lambda: self.now)
        links = Mock(reachable_members=lambda: self.members, can_reach=lambda name: name in self.members)
        tuning = Tuning(eventual_memory_ms=MEMORY_MS)
        self.scheduler = Mock()
        self.gossip: Any = (
            MemberGossip(
                links,
                self.out,
                self.replica,
                tuning,
                self.scheduler,
                quorum=lambda: quorum,
                has_majority_of_voters=lambda _: False,
                saved=saved,
            )
            if is_member
            else ClientGossip(links, self.out, self.replica, tuning)
        )
        self.map = self.replica.open("m", LWW.name)
        self.put(keys)
        self.run(0)

    def _send(self, source: Source, message: Any) -> None:
        (self.queries if isinstance(message, GossipQuery) else self.replies)[source] = message

    def put(self, keys: str) -> None:
        for key in keys:
            self.replica.write(self.map, key.encode(), lambda _, stamp: LWW.put(b"", stamp, 0))

    def keys(self) -> str:
        return "".join(sorted(key.decode() for key in self.map.entries if self.map.live(key)))

    def run(self, ms: int) -> None:
        end = self.now + ms
        while self.gossip.deadline <= end:
            self.now = max(self.now, self.gossip.deadline)
            self.gossip.tick(self.now)
        self.now = end

    def receive_reply(self, source: Source, keys: str = "", **fields: Any) -> None:
        """Answer the node's latest query to the peer `source`. The reply contains one key for each letter of `keys`."""
        state = LWW.put(b"", Stamp(time_of(WALL_MS), 2), 0)
        rows = tuple(KeyChange(self.map.id, key.encode(), state) for key in keys)
        reply = GossipReply(
            self.queries[source].number, WALL_MS + self.now, 0, LONG_AGO_MS, THEIRS, True, rows, False, NOTHING, Usage()
        )
        self.gossip.receive(source, reply._replace(**fields), self.now)

    def receive_query(self, source: Source, has: int = 0) -> GossipReply | None:
        """
        Send the node a query from the peer `source`. Return the reply, or None if there is none yet.

        `has` is the number of changes that the peer has already received from the node.
        """
        self.gossip.receive(
            source, GossipQuery(1, 1000, run_of(source), Place(1, has) if has else NOTHING, (), ()), self.now
        )
        self.run(BATCH_MS)
        return self.replies.pop(source, None)

    def save(self, is_durable: bool = True) -> SaveStates:
        batch: SaveStates = self.out.save
        self.out.save = None
        self.gossip.saved(batch, is_durable, self.now)
        return batch


def resyncing_node() -> Node:
    """
    Return a node that is partway through reloading all data from member "a" after a long disconnection.

    The key "y" was deleted while the node was disconnected.
    """
    node = Node()
    node.receive_reply("a")
    assert node.queries["a"].seen
    node.now += 3 * MEMORY_MS
    node.receive_reply("a", horizon_ms=HORIZON_MS)
    assert (node.queries["a"].since, node.queries["a"].seen) == (NOTHING, ())
    node.receive_reply("a", "z", horizon_ms=HORIZON_MS, since=Place(2, 3), is_complete=False)
    return node


def test_a_resync_completes_only_with_the_last_reply_from_its_source_member() -> None:
    node = resyncing_node()
    node.receive_reply("b", horizon_ms=HORIZON_MS)
    node.gossip.link_down("b")
    assert (node.keys(), node.receive_query(b"client")) == ("xyz", None)
    node.receive_reply("a", "x", horizon_ms=HORIZON_MS)
    assert (node.keys(), node.replica.horizon_ms, node.gossip.counters["new_starts"]) == ("xz", HORIZON_MS, 1)
    node.receive_reply("b", "w")
    assert node.keys() == "xz", "a peer with a lower horizon may have missed a deletion"


def test_a_resync_also_drops_an_old_key_that_another_stale_replica_sends_in_the_meantime() -> None:
    node = resyncing_node()
    node.receive_reply("b", "wy")
    node.receive_reply("a", "x", horizon_ms=HORIZON_MS)
    assert node.keys() == "xz"


def test_reading_another_member_does_not_replace_an_interrupted_resync() -> None:
    node = resyncing_node()
    node.receive_reply("b", horizon_ms=HORIZON_MS, synced_ms=WALL_MS + node.now)
    node.gossip.link_down("a")
    node.receive_reply("b", horizon_ms=HORIZON_MS, synced_ms=WALL_MS + node.now)
    node.receive_reply("b", "xz", horizon_ms=HORIZON_MS)
    assert node.keys() == "xz"


def test_a_client_loads_no_map_from_a_member_that_has_never_been_in_sync() -> None:
    node = Node("", is_member=False)
    node.members.remove("a")
    node.run(CONNECT_MS)
    node.receive_reply("b", synced_ms=0)
    assert not node.map.is_loaded
    node.receive_reply("b", "z")
    assert (node.map.is_loaded, node.keys()) == (True, "z")


def test_a_new_member_answers_a_loading_client_as_soon_as_it_is_in_sync() -> None:
    node = Node("")
    assert node.receive_query(b"client") is None
    node.receive_reply("a")
    node.run(BATCH_MS)
    assert node.replies[b"client"].synced_ms > 0


def test_a_lone_member_answers_a_loading_client_once_it_has_read_etcd() -> None:
    node = Node("", quorum=1)
    node.gossip.expect_maps_from_etcd()
    assert node.receive_query(b"client") is None
    node.gossip.loaded_from_etcd()
    node.run(BATCH_MS)
    assert node.replies[b"client"].synced_ms > 0


def test_a_resyncing_replica_answers_a_query_with_its_old_horizon() -> None:
    """
    Peers must reject data from a resyncing replica, because that data may include keys that were deleted elsewhere.

    They recognise such a replica by its outdated horizon (the cut-off for forgetting deletions).
    """
    node = resyncing_node()
    node.receive_query("b")
    node.run(2 * ROUND_MS)
    assert node.replies["b"].horizon_ms == 0


def test_a_resync_restarts_with_another_member_if_its_source_is_gone() -> None:
    node = resyncing_node()
    node.gossip.source_gone("a", node.now)
    node.receive_reply("b", horizon_ms=HORIZON_MS)
    node.receive_reply("b", "xz", horizon_ms=HORIZON_MS)
    node.gossip.link_up("a", node.now)
    assert (node.keys(), node.queries["a"].since) == ("xz", THEIRS)


@pytest.mark.parametrize(("is_member", "resyncs"), [(False, 0), (True, 1)])
def test_only_an_empty_client_adopts_a_horizon_before_it_has_all_keys(is_member: bool, resyncs: int) -> None:
    """A stale replica that resynced from a member with half of the keys would delete the other half everywhere."""
    node = Node("", is_member=is_member)
    node.now += 3 * MEMORY_MS
    node.receive_reply("b", horizon_ms=HORIZON_MS, is_complete=False)
    assert (node.replica.horizon_ms, node.gossip.counters["new_starts"]) == (0 if is_member else HORIZON_MS, resyncs)


def test_a_member_that_is_in_sync_adopts_the_horizon_of_another() -> None:
    node = Node()
    node.now += 3 * MEMORY_MS
    node.receive_query(b"client")
    node.receive_reply(b"client", horizon_ms=HORIZON_MS + 1)
    node.receive_reply("b")
    node.receive_reply("a", horizon_ms=HORIZON_MS)
    assert (node.keys(), node.replica.horizon_ms, node.gossip.counters["new_starts"]) == ("xy", HORIZON_MS, 0)


@pytest.mark.parametrize("keys", ["", "xy"])
def test_only_a_clients_first_query_is_answered_immediately_when_nothing_has_changed(keys: str) -> None:
    node = Node(keys, quorum=1)
    if not keys:
        node.replica.maps.clear()
    assert node.receive_query(b"client") is not None
    assert node.receive_query(b"client", has=2) is None
    node.run(3 * ROUND_MS)
    assert node.replies[b"client"].changes == ()


@pytest.mark.parametrize(("writer", "reader"), [(b"client", "a"), ("a", b"client")])
def test_a_change_is_relayed_immediately_between_a_client_and_another_member(writer: Source, reader: Source) -> None:
    node = Node()
    for source in (writer, reader):
        node.receive_query(source, has=2)
    node.receive_reply(writer, "z", since=Place(run_of(writer), 9))
    node.run(BATCH_MS)
    assert [change.key for change in node.replies[reader].changes] == [b"z"]


def test_a_change_is_relayed_between_two_other_members_only_after_a_round() -> None:
    """Members normally receive a change directly from its writer, so relaying is only a fallback."""
    node = Node()
    node.receive_query("a", has=2)
    node.receive_query("b", has=2)
    node.receive_reply("b", "z")
    node.run(ROUND_MS // 2)
    assert "a" not in node.replies
    node.run(ROUND_MS)
    assert node.replies.pop("a").changes == ()
    reply = node.receive_query("a", has=2)
    assert reply is not None and [change.key for change in reply.changes] == [b"z"]


def test_a_partial_reply_without_relevant_changes_is_sent_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    """
    A long backlog is sent in parts, and delaying one part would delay all the rest.

    A part must therefore be sent even if it contains no changes to the maps that the peer asked for.
    """
    monkeypatch.setattr("coordlib.eventual.log.SEGMENT_ROWS", 1)
    monkeypatch.setattr("coordlib.eventual.replica.SKIPPED_ROWS_MAX", 1)
    node = Node("xyz")
    node.gossip.receive(b"client", GossipQuery(1, 1000, 2, Place(1, 1), (b"\1other",), ()), node.now)
    assert node.replies[b"client"].since == Place(1, 2)


def test_the_polling_interval_between_a_member_and_a_client_grows_with_the_number_of_peers() -> None:
    member, client = Node(), Node(is_member=False)
    member.gossip.receive("a", client.queries["b"]._replace(wait_ms=1), 0)
    member.receive_query(b"client")
    member.run(ROUND_MS)
    member.receive_reply(b"client")
    client.gossip.receive("b", member.queries[b"client"], 0)
    client.receive_reply("b")
    assert client.queries["b"].wait_ms == ROUND_MS + 3 * CLIENT_MS
    member.receive_reply("a")
    assert member.queries["a"].wait_ms == ROUND_MS


def test_a_client_that_writes_does_not_read_its_map_again() -> None:
    node = Node(is_member=False)
    node.receive_reply("b")
    node.put("z")
    node.run(BATCH_MS)
    assert node.queries["b"].since == THEIRS


def test_a_reply_from_before_a_new_connection_is_ignored() -> None:
    node = Node()
    old = node.queries["a"].number
    node.gossip.link_up("a", node.now)
    node.receive_reply("a", "z", number=old)
    node.gossip.source_gone("b", node.now)
    node.receive_reply("b", "z")
    assert node.keys() == "xy"


def test_a_peer_that_restarts_leaves_no_stale_timers() -> None:
    node = Node()
    node.gossip.seal()  # schedules an answer to both peers
    for name in "ab":
        node.gossip.source_gone(name, node.now)
    node.gossip._get_or_add_peer("a", node.now)
    node.run(2 * ROUND_MS)
    assert [source for _, _, source in node.gossip._round_timers] == ["a"]


def test_a_backlog_counts_as_delivered_only_when_all_of_it_has_arrived(monkeypatch: pytest.MonkeyPatch) -> None:
    """
    A peer that has received only part of the backlog may lack even the keys that were written first.

    This is because overwriting a key moves that key to the end of the backlog.
    """
    monkeypatch.setattr("coordlib.node.gossip.exchange.REPLY_SIZE_BYTES", 1)
    node = Node(is_member=False)
    for has in range(3):
        node.receive_query("b", has)
        assert node.gossip.is_delivered == (has == 2)


def test_a_closing_diskless_member_rejects_changes_and_rechecks_which_peers_have_its_data() -> None:
    node = Node()
    node.receive_query("a", has=2)
    node.gossip.seal()
    node.receive_reply("a", "z")
    assert (node.keys(), node.gossip.is_kept_by("a")) == ("xy", False)
    node.run(BATCH_MS)
    assert node.replies.pop("a", None)
    node.receive_query("a", has=2)
    node.gossip.seal()
    assert (node.gossip.is_kept_by("a"), node.receive_query("a", has=2)) == (True, None)


def test_a_closing_member_still_completes_a_flush_that_another_member_has_saved() -> None:
    node = Node()
    node.receive_query(b"client", has=2)
    node.receive_reply(b"client", "z", is_flushing=True)
    node.gossip.seal()
    node.receive_reply("a", safe=Place(1, 3))
    node.run(BATCH_MS)
    assert node.replies[b"client"].safe == THEIRS


@pytest.mark.parametrize(("keys", "has_all"), [("", True), ("x", False)])
def test_a_peer_that_has_never_queried_is_up_to_date_only_if_the_replica_is_empty(keys: str, has_all: bool) -> None:
    assert Node(keys).gossip.has_read_all("new") == has_all


def test_a_client_stays_with_a_member_that_keeps_replying() -> None:
    node = Node(is_member=False)
    node.run(SILENT_MS - 1)
    node.receive_reply("b")
    node.run(SILENT_MS - 1)
    assert "a" not in node.queries


def test_a_client_rotates_through_unresponsive_members_and_ignores_the_ones_it_has_left() -> None:
    node = Node(is_member=False)
    node.receive_query("b", has=2)
    assert node.gossip.is_delivered
    node.run(ROUND_MS + SILENT_MS)
    node.receive_reply("b", "w")
    assert (node.gossip._member, node.gossip.is_delivered, node.keys()) == ("a", False, "xy")
    node.run(SILENT_MS)
    assert node.gossip._member == "b"
    node.members.remove("a")
    node.run(SILENT_MS)
    del node.replies["b"], node.queries["a"]
    assert (node.gossip._member, node.receive_query("a"), "a" in node.queries) == ("b", None, False)


@pytest.mark.parametrize(("is_member", "ahead_ms", "shift_ms"), [(False, 5000, 5000), (False, -50, 0), (True, 5000, 0)])
def test_a_client_follows_the_clock_of_its_member_and_forgets_its_checkpoints(
    is_member: bool, ahead_ms: int, shift_ms: int
) -> None:
    node = Node(is_member=is_member)
    node.run(100)
    node.receive_reply("b", time_ms=WALL_MS + node.now + ahead_ms)
    # A client adjusts its clock to its member's, unless network delay can explain the difference. A member never
    # adjusts to a single peer.
    assert node.replica.clock.now_ms() == WALL_MS + node.now + shift_ms
    # An adjustment discards the checkpoints, because their times came from the old clock.
    assert bool(node.gossip.horizon.checkpoints) == (not shift_ms)


def test_a_client_keeps_its_member_and_delivery_status_when_another_member_restarts() -> None:
    node = Node(is_member=False)
    node.receive_reply("b", safe=Place(1, 2))
    node.members.reverse()
    node.gossip.source_gone("a", node.now)
    node.receive_reply("b")
    assert (node.gossip._member, node.gossip.is_delivered) == ("b", True)


def test_each_flush_has_its_own_deadline() -> None:
    node = Node(is_member=False)
    first, second = (Request(RequestKind.FLUSH, b"", ms, sequence=2) for ms in (100, 200))
    node.gossip.flush(first, 0)
    node.gossip.flush(second, 0)
    node.run(100)
    node.gossip.flush(Request(RequestKind.FLUSH, node.map.id, 300), node.now)  # a first read still waits for a member
    node.members.clear()
    node.gossip.flush(third := Request(RequestKind.FLUSH, b"", 300, sequence=2), node.now)
    assert node.out.completed == [first]
    node.gossip.fail_all(error := ClusterClosed("closed"))
    assert second.error is third.error is error


def send_query(node: Node, source: Source, has: int) -> None:
    """Send the node a query like `Node.receive_query`, but without letting time pass."""
    node.gossip.receive(source, GossipQuery(1, 1000, run_of(source), Place(1, has), (), ()), node.now)


def test_a_client_reports_a_flush_without_waiting_for_more_changes() -> None:
    node = Node(is_member=False)
    send_query(node, "b", has=1)
    assert not node.replies.pop("b").is_flushing
    node.gossip.flush(Request(RequestKind.FLUSH, b"", 1000, sequence=2), node.now)
    send_query(node, "b", has=2)
    assert node.replies["b"].is_flushing


def flush_from_client(node: Node, key: str, place: Place) -> None:
    node.receive_reply(b"client", key, since=place, is_flushing=True)
    node.run(0)
    node.save()
    node.run(0)


@pytest.mark.parametrize("is_query_late", [False, True])
def test_a_member_confirms_a_flush_without_waiting_for_more_changes(is_query_late: bool) -> None:
    node = Node(saved=SavedMaps((), b""))
    node.save()
    send_query(node, b"client", has=1)  # the reply begins a batch
    del node.replies[b"client"]
    if not is_query_late:
        send_query(node, b"client", has=2)
    flush_from_client(node, "v", Place(3, 1))
    if is_query_late:
        send_query(node, b"client", has=2)
    assert node.replies[b"client"].safe == Place(3, 1)


def test_a_series_of_flushes_reaches_the_other_peers_in_batches() -> None:
    node = Node(saved=SavedMaps((), b""))
    node.save()
    send_query(node, "a", has=1)  # the reply begins a batch
    del node.replies["a"]
    send_query(node, "a", has=2)
    for number in range(BATCH_MS):
        send_query(node, b"client", has=node.replica.log.last)
        flush_from_client(node, chr(ord("a") + number), Place(3, number + 1))
        assert "a" not in node.replies
        node.run(1)
    assert len(node.replies["a"].changes) == BATCH_MS


def test_a_member_saves_only_new_changes_and_saves_early_only_for_a_flush() -> None:
    node = Node(saved=SavedMaps((), b""))
    node.save()
    node.run(SAVE_MS)
    assert node.out.save is None
    node.receive_query(b"client", has=2)
    node.receive_reply(b"client", "v", is_flushing=True)
    node.run(0)
    node.save()
    node.receive_reply(b"client", "w")
    reply = node.receive_query("a")
    assert reply is not None and not reply.is_flushing and node.out.save is None


def test_a_member_without_peers_or_a_disk_forgets_a_deletion_completely() -> None:
    node = Node(quorum=1)
    node.members.clear()
    for name in "ab":
        node.gossip.source_gone(name, node.now)
    node.replica.write(node.map, b"y", LWW.remove)
    node.run(2 * MEMORY_MS)
    assert (list(node.map.entries), node.gossip._saving._forgotten, node.out.save) == ([b"x"], [], None)
    node.put("z")
    node.run(BATCH_MS)
    assert len(node.gossip.horizon.checkpoints) == CHECKPOINTS


def test_a_failed_save_is_retried_including_its_forgotten_deletions() -> None:
    node = Node(quorum=1, saved=SavedMaps((), b""))
    node.replica.write(node.map, b"y", LWW.remove)
    while not node.out.save.gone:
        node.save()
        node.run(MEMORY_MS // 8)
    node.put("z")
    node.run(2 * SAVE_MS)  # no second save starts while the first is pending
    failed = node.save(is_durable=False)
    node.run(SAVE_AGAIN_MS - SAVE_MS)
    assert node.out.save is None
    node.run(SAVE_MS)
    again = node.save()
    assert again.gone
    assert (again.gone, [key for _, key, _, _ in again.states]) == (failed.gone, [b"z"])


def test_a_client_learns_the_size_of_the_maps_that_it_has_not_opened() -> None:
    member, client = Node(quorum=1), Node(is_member=False)
    (name,) = client.queries
    member.gossip.receive(b"client", client.queries[name]._replace(maps=(b"\1other",)), 0)
    client.receive_reply(name, elsewhere=member.replies[b"client"].elsewhere)
    assert client.replica.elsewhere.live_bytes == member.replica.live_bytes > 0


def test_a_restarted_member_resumes_only_from_cursors_whose_changes_were_all_saved() -> None:
    node = Node(saved=SavedMaps((), b""))
    node.receive_reply("a", "vw")
    node.gossip._saving._peer_notes = b""  # as if no save had been complete yet
    for size_bytes_max, since in ((1, NOTHING), (1 << 20, THEIRS)):
        batch = node.gossip.unsaved(size_bytes_max)
        assert Node("", saved=SavedMaps(batch.states, batch.notes)).queries["a"].since == since


def test_a_horizon_rises_only_in_sync_with_a_majority_and_after_etcd_has_it() -> None:
    node = Node()
    node.gossip.expect_maps_from_etcd()
    node.gossip.loaded_from_etcd()
    node.run(2 * MEMORY_MS)
    assert node.gossip.wanted_horizon_ms == 0
    node.receive_reply("a")
    node.run(MEMORY_MS // 8)
    assert node.gossip.wanted_horizon_ms > WALL_MS and node.replica.horizon_ms == 0


def test_a_horizon_from_another_member_may_pass_all_checkpoints() -> None:
    node = Node("")
    node.receive_reply("a", horizon_ms=HORIZON_MS)  # begins a resync
    node.receive_reply("a", horizon_ms=HORIZON_MS)
    node.gossip.saved_in_etcd(0)
    assert node.gossip.horizon.checkpoints == ()


def test_a_new_deletion_is_remembered_while_the_clock_is_behind_the_horizon() -> None:
    """If the deletion were forgotten early, a member that had missed it could bring the key back."""
    node = Node("")
    node.receive_reply("a", horizon_ms=HORIZON_MS)  # begins a resync
    node.receive_reply("a", "v", horizon_ms=HORIZON_MS)
    node.replica.write(node.map, b"v", lambda state, _: LWW.tombstone_of(state))
    node.receive_query("a", has=2)
    node.run(MEMORY_MS // 2)
    node.receive_reply("b", "v", horizon_ms=HORIZON_MS)
    assert node.keys() == ""


def test_a_client_never_raises_the_horizon() -> None:
    node = Node(is_member=False)
    for _ in range(16):
        node.receive_query("b", has=2)
        node.receive_reply("b", synced_ms=WALL_MS + node.now)
        node.run(MEMORY_MS // 8)
    assert node.replica.horizon_ms == 0


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_busy_member_defers_its_reply_to_a_client_through_the_scheduler(is_refused: bool) -> None:
    node = Node()
    node.scheduler.admits.return_value = False
    assert node.receive_query(b"client") is None and node.receive_query("a") is not None
    node.put("z")
    node.run(BATCH_MS)
    node.scheduler.defer.assert_called_once()
    if is_refused:
        node.scheduler.defer.call_args.kwargs["refuse"](None)
        node.run(1000)
        assert node.scheduler.defer.call_count == 2
    node.scheduler.defer.call_args.kwargs["run"](node.now)
    assert [change.key for change in node.replies[b"client"].changes] == [b"x", b"y", b"z"]


@pytest.mark.parametrize(("lag_ms", "keys"), [(1000, "z"), (MEMORY_MS, "")])
def test_a_client_accepts_a_lower_horizon_only_from_a_member_that_is_in_sync(lag_ms: int, keys: str) -> None:
    """
    A client must not reject an up-to-date member just because the member's horizon is older than the client's.

    The horizon is the cut-off for forgetting deletions, and an old one usually indicates stale data. But members never
    adopt a client's horizon, so even an up-to-date member's horizon can be behind the client's.
    """
    node = Node("", is_member=False)
    node.now = 2 * MEMORY_MS
    node.receive_reply("b", horizon_ms=HORIZON_MS)
    node.receive_reply("b", "z", synced_ms=WALL_MS + node.now - lag_ms)
    assert node.keys() == keys


@pytest.mark.parametrize("synced_ahead_ms", [-1000, 200_000, 425_000])
def test_a_client_accepts_changes_after_the_members_have_set_their_clocks_back(synced_ahead_ms: int) -> None:
    """Both the client's horizon and the time at which a member was last in sync can then lie in the future."""
    node = Node("", is_member=False)
    node.receive_reply("b", time_ms=WALL_MS + 300_000 + MEMORY_MS, horizon_ms=WALL_MS + 300_000)
    node.receive_reply("b", "z", synced_ms=WALL_MS + synced_ahead_ms)
    assert node.keys() == "z"


def test_a_client_tries_each_other_member_once_when_it_has_to_refuse_a_reply() -> None:
    node = Node("", is_member=False)
    node.now = 2 * MEMORY_MS
    node.receive_reply("b", horizon_ms=HORIZON_MS)
    node.receive_reply("b", "y")
    queries = dict(node.queries)
    node.receive_reply("a", "y")
    assert node.queries == queries
    node.receive_query("a")
    node.receive_reply("a", "z", horizon_ms=HORIZON_MS)
    assert node.keys() == "z"


def test_a_member_answers_the_last_query_of_a_download_immediately() -> None:
    """When downloads take turns, the member cannot tell from its previous reply that the client is still loading."""
    client = Node("", is_member=False)
    client.receive_reply("b", since=Place(1, 2), is_complete=False)
    member = Node(quorum=1)
    member.gossip.receive(b"client", client.queries["b"], 0)
    assert member.replies[b"client"].is_complete


@pytest.mark.parametrize("synced_ms", [LONG_AGO_MS, WALL_MS])
def test_a_client_asks_another_member_for_a_new_map_if_its_own_may_still_be_catching_up(synced_ms: int) -> None:
    """The last member's answer counts even if it is out of sync too, because eventual maps need no quorum."""
    node = Node("", is_member=False)
    first_use = Request(RequestKind.FLUSH, node.map.id, 1000)
    node.gossip.flush(first_use, 0)
    node.receive_reply("b", elsewhere=Usage(1 << 20))
    assert not node.out.completed
    node.receive_reply("a", "z", elsewhere=Usage(1 << 20), synced_ms=synced_ms)
    assert (first_use.reply, node.keys()) == (b"", "z")


def test_a_new_client_waits_briefly_for_a_second_member_if_the_first_may_still_be_catching_up() -> None:
    node = Node("", is_member=False)
    node.members.remove("a")
    first_use = Request(RequestKind.FLUSH, node.map.id, 5000)
    node.gossip.flush(first_use, 0)
    for outcome in (None, b""):
        node.receive_reply("b", elsewhere=Usage(1 << 20))
        assert first_use.reply == outcome
        node.run(CONNECT_MS)


def test_a_client_rereads_a_member_if_it_has_loaded_a_map_from_another_in_the_meantime() -> None:
    node = Node("", is_member=False)
    node.receive_reply("b")
    node.replica.open("other", LWW.name)
    node.run(SILENT_MS)
    node.receive_reply("a")
    node.run(SILENT_MS)
    assert (node.queries["b"].since, len(node.queries["b"].maps)) == (NOTHING, 2)
