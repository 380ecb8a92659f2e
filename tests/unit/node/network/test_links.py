"""Tests of a node's connections (`Links`): handshakes, reconnection, framing and the handling of bad input."""

from __future__ import annotations

import os
from typing import Any, cast

import pytest

from coordlib.node.network import acceptor
from coordlib.node.network.links import Links
from coordlib.wire.channel import Channel, ChannelIdentity
from coordlib.wire.handshake_initiator import REKEY_AGE_SECONDS, RehelloWanted
from coordlib.wire.handshake_responder import HelloAccepted
from coordlib.wire.keys import ClusterKeys
from coordlib.wire.messages import Requests, StatusQuery, StatusReply
from coordlib.wire.schema import BATCH_BYTES_MAX, decode_messages, encode_messages
from coordlib.wire.transport import ConnectionDown, ConnectionUp, FrameReceived, FrameTransport, HandshakeFailed
from tests.support.harnesses.handshake import Accepting, Dialing, Received
from tests.support.harnesses.links import KEYS, OTHER_KEYS, RecordingKernel, RecordingTransport, identity


class LinkedNode:
    """The connection layer (`Links`) of node n1. The test plays its peers."""

    def __init__(self) -> None:
        self.transport, self.kernel, self.now = RecordingTransport(), RecordingKernel(), 1000
        self.links = Links(
            cast(FrameTransport, self.transport), KEYS, identity("n1"), self.kernel, random_bytes=os.urandom
        )
        self.responder = Accepting(KEYS, identity("n2"), random_bytes=os.urandom)

    def receive(self, *events: Any) -> None:
        self.links.receive(events, self.now)

    def deliver(self, route: bytes, frame: bytes) -> bytes:
        """Deliver a frame on `route`. Return the reply frame, or b"" if there is none."""
        before = len(self.transport.replied)
        self.receive(FrameReceived(0, route, frame))
        return self.transport.replied[-1][1] if len(self.transport.replied) > before else b""

    def greet(self, route: bytes, peer: ChannelIdentity, keys: ClusterKeys = KEYS) -> Dialing:
        """Establish an inbound connection and return its other end."""
        initiator = Dialing(keys, peer, expected_peer="n1", random_bytes=os.urandom)
        welcome = self.deliver(route, initiator.hello())
        assert isinstance(initiator.receive(welcome), Channel)
        return initiator

    def welcome(self) -> FrameReceived:
        """Return the reply that n2 would send to this node's latest HELLO."""
        connection, hello = self.transport.sent[-1]
        accepted = self.responder.receive(b"%d" % connection, hello)
        assert isinstance(accepted, HelloAccepted)
        return FrameReceived(connection, b"", accepted.reply_frame)

    @property
    def warnings(self) -> list[str]:
        return [event.message for event in self.links.faults.events]


@pytest.fixture
def node() -> LinkedNode:
    return LinkedNode()


QUERY = encode_messages([(0, StatusQuery(1))])


def test_garbage_frames_are_dropped_and_counted_without_flooding_the_log(node: LinkedNode) -> None:
    good = node.greet(b"r1", identity("n2"))
    frames = [b"", b"x", os.urandom(100), b"\xc1\x01\x83" + os.urandom(50), b"\xc1\x01\x84" + os.urandom(50)]
    for _ in range(200):
        for frame in frames:
            node.deliver(b"bad", frame)
    assert len(node.warnings) <= 10
    assert node.links.counters["frames_received"] == 1001
    node.deliver(b"r1", good.seal(QUERY))
    assert node.kernel.received == [("n2", StatusQuery(1))]


def test_a_malformed_message_from_a_client_is_dropped_after_it_was_deferred(
    node: LinkedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = node.greet(b"r1", identity("c1", is_member=False))
    node.deliver(b"r1", client.seal(QUERY))
    monkeypatch.setattr(node.kernel.scheduler, "admits", lambda *_: False)
    for plaintext in (b"\xff", QUERY):
        node.deliver(b"r1", client.seal(plaintext))
    assert node.warnings == []
    node.kernel.scheduler.finish_frames(b"r1")
    assert node.kernel.received == [(b"r1", StatusQuery(1))] * 2
    assert len(node.warnings) == 1


def test_a_client_whose_keys_are_used_up_is_dropped(node: LinkedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    client = node.greet(b"r1", identity("c1", is_member=False))
    node.deliver(b"r1", client.seal(QUERY))
    monkeypatch.setattr("coordlib.wire.cose.COUNTER_MAX", -1)
    assert not node.links.reply(b"r1", [(0, StatusReply(1, b""))])
    assert node.kernel.calls[-1] == ("gone", b"r1")
    assert node.kernel.unsent == [(0, StatusReply(1, b""))]


def test_a_malformed_message_from_an_authenticated_peer_is_dropped(node: LinkedNode) -> None:
    peer = node.greet(b"r1", identity("n2"))
    node.deliver(b"r1", peer.seal(QUERY))
    for plaintext in (b"", b"\xff", b"\x81\x80", encode_messages([(0, Requests(()))])[:-1]):
        node.deliver(b"r1", peer.seal(plaintext))
    node.deliver(b"r1", peer.seal(QUERY))
    assert node.kernel.received == [("n2", StatusQuery(1))] * 2
    assert len(node.warnings) == 1


def test_only_forged_frames_put_a_route_in_quarantine(node: LinkedNode) -> None:
    """
    A peer must not be blocked for something that may be an accident: a replayed or malformed frame, or a wrong secret.
    """
    peer = node.greet(b"r1", identity("n2"))
    stranger = Dialing(OTHER_KEYS, identity("n2"), expected_peer="n1", random_bytes=os.urandom)
    for frame in [peer.seal(QUERY), b"x", peer.seal(b"x"), stranger.hello()] * 20:
        node.deliver(b"r1", frame)
    assert node.transport.dropped == []
    for _ in range(10):
        node.deliver(b"r1", peer.seal(QUERY)[:-16] + bytes(16))
    node.deliver(b"r1", peer.seal(QUERY))
    assert (node.transport.dropped, len(node.kernel.received)) == ([b"r1"], 1)


def test_only_new_clients_are_refused_at_the_client_limit(node: LinkedNode) -> None:
    clients = [node.greet(route, identity("c", is_member=False)) for route in (b"r1", b"r2")]
    for route, client in zip((b"r1", b"r2"), clients, strict=True):
        node.deliver(route, client.seal(QUERY))
    node.deliver(b"r3", node.greet(b"r3", identity("c", is_member=False)).seal(QUERY))
    node.deliver(b"r4", node.greet(b"r4", identity("n2")).seal(QUERY))
    node.deliver(b"r1", clients[0].seal(QUERY))
    assert [source for source, _ in node.kernel.received] == [b"r1", b"r2", "n2", b"r1"]
    assert node.transport.dropped == [b"r3"]
    assert "too many" in node.warnings[0]


def test_both_sides_report_a_wrong_secret(node: LinkedNode) -> None:
    stranger = Dialing(OTHER_KEYS, identity("n2"), expected_peer="n1", random_bytes=os.urandom)
    answer = node.deliver(b"r1", stranger.hello())
    assert "secret" in node.warnings[0]
    assert "secret" in getattr(stranger.receive(answer), "message", "")
    assert node.kernel.received == []


def test_messages_from_an_unknown_member_reach_the_kernel_as_stranger_messages(node: LinkedNode) -> None:
    node.deliver(b"r1", node.greet(b"r1", identity("n9")).seal(QUERY))
    assert (node.kernel.received, node.kernel.calls) == ([], [("stranger", "n9")])


def test_a_member_with_our_own_name_is_ignored_and_logged_once(node: LinkedNode) -> None:
    peer = node.greet(b"r1", identity("n1"))
    for _ in range(50):
        node.deliver(b"r1", peer.seal(QUERY))
    assert node.kernel.received == []
    assert len(node.warnings) == 1
    assert "this node's own name" in node.warnings[0]
    assert node.links.counters["not-a-member"] == 50


def test_the_newest_incarnation_is_the_one_that_greeted_last_whatever_the_message_order(node: LinkedNode) -> None:
    old = node.greet(b"r1", identity("n2", 1))
    new = node.greet(b"r2", identity("n2", 2))
    node.deliver(b"r2", new.seal(QUERY))
    node.deliver(b"r1", old.seal(QUERY))
    node.deliver(b"r2", new.seal(QUERY))
    bulk = node.greet(b"r3", identity("n2", 2))
    node.deliver(b"r3", bulk.seal(QUERY))
    assert node.kernel.received == [("n2", StatusQuery(1))] * 3
    assert node.kernel.calls == [("incarnation", 2), ("incarnation", 2)]
    assert node.links.counters["stale-incarnation"] == 1
    last = node.greet(b"r4", identity("n2", 3))
    node.deliver(b"r4", last.seal(QUERY))
    assert node.kernel.calls[-1] == ("incarnation", 3)


def test_a_client_that_does_not_read_is_detached(node: LinkedNode) -> None:
    client = node.greet(b"r1", identity("c", is_member=False))
    node.deliver(b"r1", client.seal(QUERY))
    node.transport.is_full = True
    assert not node.links.reply(b"r1", [(0, StatusQuery(1))])
    assert node.kernel.calls[-1] == ("gone", b"r1")
    assert node.kernel.unsent == [(0, StatusQuery(1))]
    assert not node.links.reply(b"never seen", [(0, StatusQuery(1))])


def test_a_failed_handshake_is_logged_only_when_it_happens_again(node: LinkedNode) -> None:
    """One failure does not prove that the secret is wrong: the peer may simply have exited during the handshake."""
    node.links.connect("tcp://10.0.0.2:7400", "n2")
    node.receive(HandshakeFailed(1, "", "wrong-key"))
    assert "COORDLIB_SECRET" in node.links.problems["n2"]
    assert node.warnings == []
    node.receive(HandshakeFailed(1, "", "wrong-key"))
    assert len(node.warnings) == 1


def test_a_refused_handshake_is_listed_as_a_problem_until_the_connection_succeeds(node: LinkedNode) -> None:
    node.links.connect("tcp://10.0.0.2:7400", "n2")
    for _ in range(100):
        node.receive(HandshakeFailed(1, "", "wrong-key"), HandshakeFailed(0, "10.0.0.9", "wrong-key"))
    assert "COORDLIB_SECRET" in node.links.problems["n2"]
    assert "a proxy" in node.links.problems["n2"]  # a proxy in front of a dead member causes the same symptom
    assert len(node.warnings) == 2
    assert any("10.0.0.9" in text for text in node.warnings)
    node.receive(ConnectionUp(1))
    node.receive(node.welcome())
    assert node.links.problems == {}
    assert node.kernel.calls == [("up", "n2")]
    assert node.links.send("n2", [(0, StatusQuery(1))])
    assert not node.links.send("n3", [(0, StatusQuery(1))])


def test_an_unanswered_hello_is_repeated_about_once_a_second(node: LinkedNode) -> None:
    node.links.connect("tcp://10.0.0.2:7400", "n2")
    node.receive(ConnectionUp(1))
    for _ in range(40):
        node.now += 100
        node.links.tick(node.now)
    assert 3 <= len(node.transport.sent) <= 5


def test_a_client_gives_a_busy_member_more_time_for_each_hello(node: LinkedNode) -> None:
    client = identity("c1", is_member=False)
    links = Links(cast(FrameTransport, node.transport), KEYS, client, node.kernel, random_bytes=os.urandom)
    links.connect("tcp://10.0.0.2:7400", "n2")
    links.receive([ConnectionUp(1)], 0)
    repeated = []
    for second in range(1, 32):
        node.transport.sent.clear()
        links.tick(1000 * second)
        repeated += [second] * len(node.transport.sent)
    assert repeated == [1, 3, 7, 15, 23, 31]


def test_hundreds_of_clients_can_be_in_mid_handshake_at_once(node: LinkedNode) -> None:
    node.transport.clients_max = 300
    fleet = {b"%d" % n: node.greet(b"%d" % n, identity(f"c{n}", is_member=False)) for n in range(300)}
    assert not any(node.deliver(route, client.seal(QUERY)) for route, client in fleet.items())
    assert node.warnings == []


def connect_to_n2(node: LinkedNode) -> None:
    """Establish a connection to n2."""
    node.links.connect("tcp://10.0.0.2:7400", "n2")
    node.receive(ConnectionUp(1))
    node.receive(node.welcome())
    node.transport.sent.clear()


def received_by_n2(node: LinkedNode) -> list[Any]:
    """Deliver the sent frames to n2, and return the messages in them."""
    results = [node.responder.receive(b"1", frame) for _, frame in node.transport.sent]
    return [message for result in results for message in messages_in(result)]


def messages_in(result: object) -> list[Any]:
    assert isinstance(result, Received)
    return decode_messages(result.plaintext)


def test_a_second_connection_to_a_member_takes_over_when_the_first_is_lost(node: LinkedNode) -> None:
    connect_to_n2(node)
    node.transport.connection = 2
    node.links.connect("tcp://10.1.0.2:7400")

    node.receive(ConnectionUp(2))
    node.receive(node.welcome())
    node.receive(ConnectionDown(1))
    node.now += 1000
    node.links.tick(node.now)
    node.receive(node.welcome())
    assert node.links.send("n2", [(0, StatusQuery(1))])
    assert node.transport.sent[-1][0] == 2
    assert node.kernel.calls == [("up", "n2"), ("down", "n2"), ("up", "n2")]


def test_a_welcome_is_ignored_if_its_connection_was_already_lost(node: LinkedNode) -> None:
    """A transport can report a lost connection before it delivers that connection's last frames."""
    node.links.connect("tcp://10.0.0.2:7400", "n2")
    node.receive(ConnectionUp(1))
    node.receive(ConnectionDown(1), node.welcome())
    assert not node.links.send("n2", [(0, StatusQuery(1))])
    node.receive(ConnectionUp(1))
    assert not node.links.send("n2", [(0, StatusQuery(1))])
    assert node.kernel.calls == []


def test_a_reconnection_without_a_reported_loss_restarts_the_handshake(node: LinkedNode) -> None:
    """Nothing may be sent with the keys of the old connection."""
    connect_to_n2(node)
    node.receive(ConnectionUp(1))
    assert node.kernel.calls == [("up", "n2"), ("down", "n2")]
    assert not node.links.send("n2", [(0, StatusQuery(1))])


def test_only_the_unsent_part_of_a_batch_is_reported_when_a_client_is_detached(node: LinkedNode) -> None:
    node.deliver(b"r1", node.greet(b"r1", identity("c", is_member=False)).seal(QUERY))
    take = node.transport.reply

    def reply(route: bytes, frame: bytes) -> bool:
        is_taken = take(route, frame)
        node.transport.is_full = True
        return is_taken

    node.transport.reply = reply  # type: ignore[method-assign]  # the queue is full after one more frame
    assert not node.links.reply(b"r1", MANY)
    assert 0 < len(node.kernel.unsent) < len(MANY)
    assert node.kernel.unsent == MANY[-len(node.kernel.unsent) :]


TOO_LARGE = StatusReply(1, bytes(BATCH_BYTES_MAX + 1))
MANY = [(0, StatusReply(number, bytes(BATCH_BYTES_MAX // 3))) for number in range(4)]


def test_a_message_too_large_for_a_frame_is_dropped_without_affecting_later_ones(node: LinkedNode) -> None:
    connect_to_n2(node)
    node.deliver(b"r1", node.greet(b"r1", identity("c", is_member=False)).seal(QUERY))
    node.transport.replied.clear()
    assert not node.links.send("n2", [(0, TOO_LARGE)])
    assert not node.links.reply(b"r1", [(0, TOO_LARGE)])
    assert (node.transport.sent, node.transport.replied) == ([], [])
    assert node.links.counters["unsendable"] == 2
    assert ("gone", b"r1") not in node.kernel.calls
    assert node.links.send("n2", [(0, StatusQuery(1))])
    assert node.links.reply(b"r1", [(0, StatusQuery(1))])


def test_a_large_batch_is_split_over_several_frames_in_order(node: LinkedNode) -> None:
    connect_to_n2(node)
    client = node.greet(b"r1", identity("c", is_member=False))
    node.deliver(b"r1", client.seal(QUERY))
    node.transport.replied.clear()
    assert node.links.send("n2", MANY)
    assert node.links.reply(b"r1", MANY)
    assert received_by_n2(node) == MANY
    assert [message for _, frame in node.transport.replied for message in messages_in(client.receive(frame))] == MANY
    assert len(node.transport.sent) == len(node.transport.replied) > 1


def test_a_members_admission_is_rechecked_when_the_membership_changes(node: LinkedNode) -> None:
    peer = node.greet(b"r1", identity("n2"))
    for members in ({"n1", "n2"}, {"n1"}, {"n1", "n2"}):
        node.kernel.members = members
        node.kernel.on_change()
        node.kernel.received.clear()
        node.deliver(b"r1", peer.seal(QUERY))
        node.deliver(b"r1", peer.seal(QUERY))
        assert len(node.kernel.received) == (2 if "n2" in members else 0)


def test_an_old_incarnation_of_a_member_is_ignored_once_a_newer_one_has_connected(node: LinkedNode) -> None:
    old = node.greet(b"r1", identity("n2", 1))
    node.deliver(b"r1", old.seal(QUERY))
    node.deliver(b"r2", node.greet(b"r2", identity("n2", 2)).seal(QUERY))
    node.deliver(b"r1", old.seal(QUERY))
    assert len(node.kernel.received) == 2
    assert node.links.counters["stale-incarnation"] == 1


def test_an_idle_connection_is_evicted_for_a_new_one_and_must_repeat_its_handshake(
    node: LinkedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "CONNECTIONS_MAX", 3)
    node.transport.clients_max = 10
    peers = {}
    for route in (b"0", b"1", b"2", b"3", b"2", b"4"):
        if route not in peers:
            peers[route] = node.greet(route, identity("c", is_member=False))
        node.deliver(route, peers[route].seal(QUERY))
    assert node.kernel.routes == {b"2", b"3", b"4"}
    assert peers[b"1"].receive(node.deliver(b"1", peers[b"1"].seal(QUERY))) == RehelloWanted()


def test_no_message_is_lost_while_the_keys_are_renewed(node: LinkedNode) -> None:
    connect_to_n2(node)
    node.links.send("n2", [(0, StatusQuery(1))])
    assert len(received_by_n2(node)) == 1
    node.now += round(REKEY_AGE_SECONDS * 1000)
    node.links.tick(node.now)
    welcome = node.welcome()
    node.receive(welcome, FrameReceived(1, b"", node.responder.seal(b"1", QUERY)))
    old_channel = node.responder.channels[b"1"]
    node.transport.sent.clear()
    node.links.send("n2", [(0, StatusQuery(2))])
    assert received_by_n2(node) == [(0, StatusQuery(2))]
    assert node.responder.channels[b"1"] is not old_channel
    node.receive(FrameReceived(1, b"", node.responder.seal(b"1", QUERY)))
    assert (len(node.kernel.received), node.kernel.calls) == (2, [("up", "n2")])


def test_wiped_links_neither_send_nor_receive(node: LinkedNode) -> None:
    """A forked child wipes the connections that it inherits, so that it cannot impersonate its parent."""
    connect_to_n2(node)
    client = node.greet(b"r1", identity("c", is_member=False))
    node.deliver(b"r1", client.seal(QUERY))
    node.links.wipe()
    assert not node.links.send("n2", [(0, StatusQuery(1))])
    assert not node.links.reply(b"r1", [(0, StatusQuery(1))])
    node.deliver(b"r1", client.seal(QUERY))
    assert len(node.kernel.received) == 1


def test_a_client_that_is_turned_away_after_the_handshake_can_say_why(node: LinkedNode) -> None:
    client = identity("c", is_member=False)
    node.links = Links(cast(FrameTransport, node.transport), KEYS, client, node.kernel, random_bytes=os.urandom)
    node.links.connect("tcp://n2:1", "n2")
    node.receive(ConnectionUp(1))
    node.receive(node.welcome())
    node.receive(ConnectionDown(1))
    assert "too many clients" in node.links.problems["n2"]
