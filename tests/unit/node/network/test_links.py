"""A node's `Links`: handshakes, reconnection and framing, and how bad input is dropped, counted and logged."""

from __future__ import annotations

import os
from typing import Any, cast

import pytest

from coordlib.node.network import acceptor
from coordlib.node.network.links import Links
from coordlib.wire.channel import REKEY_AGE_SECONDS, Channel, ChannelIdentity, HelloAccepted, RehelloWanted
from coordlib.wire.keys import ClusterKeys
from coordlib.wire.messages import Requests, StatusQuery, StatusReply
from coordlib.wire.schema import BATCH_BYTES_MAX, decode_messages, encode_messages
from coordlib.wire.transport import ConnectionDown, ConnectionUp, FrameReceived, FrameTransport, HandshakeFailed
from tests.support.harnesses.handshake import Accepting, Dialing, Received
from tests.support.harnesses.links import KEYS, OTHER_KEYS, Ears, Wires, identity


class Bench:
    """The links of node n1, with the test acting as its peers."""

    def __init__(self) -> None:
        self.wires, self.ears, self.now = Wires(), Ears(), 1000
        self.links = Links(cast(FrameTransport, self.wires), KEYS, identity("n1"), self.ears, random_bytes=os.urandom)
        self.responder = Accepting(KEYS, identity("n2"), random_bytes=os.urandom)

    def receive(self, *events: Any) -> None:
        self.links.receive(events, self.now)

    def arrive(self, route: bytes, frame: bytes) -> bytes:
        """Deliver a frame on `route`. Return the reply frame, or b"" if there is none."""
        before = len(self.wires.replied)
        self.receive(FrameReceived(0, route, frame))
        return self.wires.replied[-1][1] if len(self.wires.replied) > before else b""

    def greet(self, route: bytes, peer: ChannelIdentity, keys: ClusterKeys = KEYS) -> Dialing:
        """Establish an inbound connection and return its other end."""
        initiator = Dialing(keys, peer, expected_peer="n1", random_bytes=os.urandom)
        welcome = self.arrive(route, initiator.hello())
        assert isinstance(initiator.receive(welcome), Channel)
        return initiator

    def welcome(self) -> FrameReceived:
        """Return n2's reply to the hello that was sent last."""
        connection, hello = self.wires.sent[-1]
        accepted = self.responder.receive(b"%d" % connection, hello)
        assert isinstance(accepted, HelloAccepted)
        return FrameReceived(connection, b"", accepted.reply_frame)

    @property
    def warnings(self) -> list[str]:
        return [event.message for event in self.links.faults.events]


@pytest.fixture
def bench() -> Bench:
    return Bench()


QUERY = encode_messages([(0, StatusQuery(1))])


def test_garbage_frames_are_dropped_and_counted_without_flooding_the_log(bench: Bench) -> None:
    good = bench.greet(b"r1", identity("n2"))
    frames = [b"", b"x", os.urandom(100), b"\xc1\x01\x83" + os.urandom(50), b"\xc1\x01\x84" + os.urandom(50)]
    for _ in range(200):
        for frame in frames:
            bench.arrive(b"bad", frame)
    assert len(bench.warnings) <= 10
    assert bench.links.counters["frames_received"] == 1001
    bench.arrive(b"r1", good.seal(QUERY))
    assert bench.ears.heard == [("n2", StatusQuery(1))]


def test_a_malformed_message_from_an_authenticated_peer_is_dropped(bench: Bench) -> None:
    peer = bench.greet(b"r1", identity("n2"))
    bench.arrive(b"r1", peer.seal(QUERY))
    for plaintext in (b"", b"\xff", b"\x81\x80", encode_messages([(0, Requests(()))])[:-1]):
        bench.arrive(b"r1", peer.seal(plaintext))
    bench.arrive(b"r1", peer.seal(QUERY))
    assert bench.ears.heard == [("n2", StatusQuery(1))] * 2
    assert len(bench.warnings) == 1


def test_only_forged_frames_put_a_route_in_quarantine(bench: Bench) -> None:
    """The network can cause a replay or a malformed frame, and a wrong secret is answered with REJECT."""
    peer = bench.greet(b"r1", identity("n2"))
    stranger = Dialing(OTHER_KEYS, identity("n2"), expected_peer="n1", random_bytes=os.urandom)
    for frame in [peer.seal(QUERY), b"x", peer.seal(b"x"), stranger.hello()] * 20:
        bench.arrive(b"r1", frame)
    assert bench.wires.dropped == []
    for _ in range(10):
        bench.arrive(b"r1", peer.seal(QUERY)[:-16] + bytes(16))
    bench.arrive(b"r1", peer.seal(QUERY))
    assert (bench.wires.dropped, len(bench.ears.heard)) == ([b"r1"], 1)


def test_only_new_clients_are_refused_at_the_client_limit(bench: Bench) -> None:
    clients = [bench.greet(route, identity("c", is_member=False)) for route in (b"r1", b"r2")]
    for route, client in zip((b"r1", b"r2"), clients, strict=True):
        bench.arrive(route, client.seal(QUERY))
    bench.arrive(b"r3", bench.greet(b"r3", identity("c", is_member=False)).seal(QUERY))
    bench.arrive(b"r4", bench.greet(b"r4", identity("n2")).seal(QUERY))
    bench.arrive(b"r1", clients[0].seal(QUERY))
    assert [source for source, _ in bench.ears.heard] == [b"r1", b"r2", "n2", b"r1"]
    assert bench.wires.dropped == [b"r3"]
    assert "too many" in bench.warnings[0]


def test_both_sides_report_a_wrong_secret(bench: Bench) -> None:
    stranger = Dialing(OTHER_KEYS, identity("n2"), expected_peer="n1", random_bytes=os.urandom)
    answer = bench.arrive(b"r1", stranger.hello())
    assert "secret" in bench.warnings[0]
    assert "secret" in getattr(stranger.receive(answer), "message", "")
    assert bench.ears.heard == []


def test_messages_from_an_unknown_member_reach_the_kernel_as_stranger_messages(bench: Bench) -> None:
    bench.arrive(b"r1", bench.greet(b"r1", identity("n9")).seal(QUERY))
    assert (bench.ears.heard, bench.ears.calls) == ([], [("stranger", "n9")])


def test_a_member_with_our_own_name_is_ignored_and_logged_once(bench: Bench) -> None:
    peer = bench.greet(b"r1", identity("n1"))
    for _ in range(50):
        bench.arrive(b"r1", peer.seal(QUERY))
    assert bench.ears.heard == []
    assert len(bench.warnings) == 1
    assert "this node's own name" in bench.warnings[0]
    assert bench.links.counters["not-a-member"] == 50


def test_the_newest_incarnation_is_the_one_that_greeted_last_whatever_the_message_order(bench: Bench) -> None:
    old = bench.greet(b"r1", identity("n2", 1))
    new = bench.greet(b"r2", identity("n2", 2))
    bench.arrive(b"r2", new.seal(QUERY))
    bench.arrive(b"r1", old.seal(QUERY))
    bench.arrive(b"r2", new.seal(QUERY))
    bulk = bench.greet(b"r3", identity("n2", 2))
    bench.arrive(b"r3", bulk.seal(QUERY))
    assert bench.ears.heard == [("n2", StatusQuery(1))] * 3
    assert bench.ears.calls == [("incarnation", 2), ("incarnation", 2)]
    assert bench.links.counters["stale-incarnation"] == 1
    last = bench.greet(b"r4", identity("n2", 3))
    bench.arrive(b"r4", last.seal(QUERY))
    assert bench.ears.calls[-1] == ("incarnation", 3)


def test_a_client_that_does_not_read_is_detached(bench: Bench) -> None:
    client = bench.greet(b"r1", identity("c", is_member=False))
    bench.arrive(b"r1", client.seal(QUERY))
    bench.wires.is_full = True
    assert not bench.links.reply(b"r1", [(0, StatusQuery(1))])
    assert bench.ears.calls[-1] == ("gone", b"r1")
    assert bench.ears.unsent == [(0, StatusQuery(1))]
    assert not bench.links.reply(b"never seen", [(0, StatusQuery(1))])


def test_a_failed_handshake_is_logged_only_when_it_happens_again(bench: Bench) -> None:
    """A member that exits during the handshake looks the same as one with a wrong secret."""
    bench.links.connect("tcp://10.0.0.2:7400", "n2")
    bench.receive(HandshakeFailed(1, "", "wrong-key"))
    assert "COORDLIB_SECRET" in bench.links.problems["n2"]
    assert bench.warnings == []
    bench.receive(HandshakeFailed(1, "", "wrong-key"))
    assert len(bench.warnings) == 1


def test_a_refused_handshake_is_listed_as_a_problem_until_the_connection_succeeds(bench: Bench) -> None:
    bench.links.connect("tcp://10.0.0.2:7400", "n2")
    for _ in range(100):
        bench.receive(HandshakeFailed(1, "", "wrong-key"), HandshakeFailed(0, "10.0.0.9", "wrong-key"))
    assert "COORDLIB_SECRET" in bench.links.problems["n2"]
    assert "a proxy" in bench.links.problems["n2"]  # a proxy in front of a dead member causes the same symptom
    assert len(bench.warnings) == 2
    assert any("10.0.0.9" in text for text in bench.warnings)
    bench.receive(ConnectionUp(1))
    bench.receive(bench.welcome())
    assert bench.links.problems == {}
    assert bench.ears.calls == [("up", "n2")]
    assert bench.links.send("n2", [(0, StatusQuery(1))])
    assert not bench.links.send("n3", [(0, StatusQuery(1))])


def test_an_unanswered_hello_is_repeated_about_once_a_second(bench: Bench) -> None:
    bench.links.connect("tcp://10.0.0.2:7400", "n2")
    bench.receive(ConnectionUp(1))
    for _ in range(40):
        bench.now += 100
        bench.links.tick(bench.now)
    assert 3 <= len(bench.wires.sent) <= 5


def test_a_client_gives_a_busy_member_more_time_for_each_hello(bench: Bench) -> None:
    client = identity("c1", is_member=False)
    links = Links(cast(FrameTransport, bench.wires), KEYS, client, bench.ears, random_bytes=os.urandom)
    links.connect("tcp://10.0.0.2:7400", "n2")
    links.receive([ConnectionUp(1)], 0)
    repeated = []
    for second in range(1, 32):
        bench.wires.sent.clear()
        links.tick(1000 * second)
        repeated += [second] * len(bench.wires.sent)
    assert repeated == [1, 3, 7, 15, 23, 31]


def test_hundreds_of_clients_can_be_in_mid_handshake_at_once(bench: Bench) -> None:
    bench.wires.clients_max = 300
    fleet = {b"%d" % n: bench.greet(b"%d" % n, identity(f"c{n}", is_member=False)) for n in range(300)}
    assert not any(bench.arrive(route, client.seal(QUERY)) for route, client in fleet.items())
    assert bench.warnings == []


def connected(bench: Bench) -> None:
    """Establish a connection to n2."""
    bench.links.connect("tcp://10.0.0.2:7400", "n2")
    bench.receive(ConnectionUp(1))
    bench.receive(bench.welcome())
    bench.wires.sent.clear()


def arrived(bench: Bench) -> list[Any]:
    """Deliver the sent frames to n2, and return the messages in them."""
    results = [bench.responder.receive(b"1", frame) for _, frame in bench.wires.sent]
    return [message for result in results for message in messages_in(result)]


def messages_in(result: object) -> list[Any]:
    assert isinstance(result, Received)
    return decode_messages(result.plaintext)


def test_a_second_connection_to_a_member_takes_over_when_the_first_is_lost(bench: Bench) -> None:
    connected(bench)
    bench.wires.connection = 2
    bench.links.connect("tcp://10.1.0.2:7400")

    bench.receive(ConnectionUp(2))
    bench.receive(bench.welcome())
    bench.receive(ConnectionDown(1))
    bench.now += 1000
    bench.links.tick(bench.now)
    bench.receive(bench.welcome())
    assert bench.links.send("n2", [(0, StatusQuery(1))])
    assert bench.wires.sent[-1][0] == 2
    assert bench.ears.calls == [("up", "n2"), ("down", "n2"), ("up", "n2")]


def test_a_welcome_is_ignored_if_its_connection_was_already_lost(bench: Bench) -> None:
    """A transport can report a lost connection before it delivers that connection's last frames."""
    bench.links.connect("tcp://10.0.0.2:7400", "n2")
    bench.receive(ConnectionUp(1))
    bench.receive(ConnectionDown(1), bench.welcome())
    assert not bench.links.send("n2", [(0, StatusQuery(1))])
    bench.receive(ConnectionUp(1))
    assert not bench.links.send("n2", [(0, StatusQuery(1))])
    assert bench.ears.calls == []


def test_a_reconnection_without_a_reported_loss_restarts_the_handshake(bench: Bench) -> None:
    """Nothing may be sent with the keys of the old connection."""
    connected(bench)
    bench.receive(ConnectionUp(1))
    assert bench.ears.calls == [("up", "n2"), ("down", "n2")]
    assert not bench.links.send("n2", [(0, StatusQuery(1))])


def test_only_the_unsent_part_of_a_batch_is_reported_when_a_client_is_detached(bench: Bench) -> None:
    bench.arrive(b"r1", bench.greet(b"r1", identity("c", is_member=False)).seal(QUERY))
    take = bench.wires.reply

    def reply(route: bytes, frame: bytes) -> bool:
        is_taken = take(route, frame)
        bench.wires.is_full = True
        return is_taken

    bench.wires.reply = reply  # type: ignore[method-assign]  # the queue is full after one more frame
    assert not bench.links.reply(b"r1", MANY)
    assert 0 < len(bench.ears.unsent) < len(MANY)
    assert bench.ears.unsent == MANY[-len(bench.ears.unsent) :]


TOO_LARGE = StatusReply(1, bytes(BATCH_BYTES_MAX + 1))
MANY = [(0, StatusReply(number, bytes(BATCH_BYTES_MAX // 3))) for number in range(4)]


def test_a_message_too_large_for_a_frame_is_dropped_without_affecting_later_ones(bench: Bench) -> None:
    connected(bench)
    bench.arrive(b"r1", bench.greet(b"r1", identity("c", is_member=False)).seal(QUERY))
    bench.wires.replied.clear()
    assert not bench.links.send("n2", [(0, TOO_LARGE)])
    assert not bench.links.reply(b"r1", [(0, TOO_LARGE)])
    assert (bench.wires.sent, bench.wires.replied) == ([], [])
    assert bench.links.counters["unsendable"] == 2
    assert ("gone", b"r1") not in bench.ears.calls
    assert bench.links.send("n2", [(0, StatusQuery(1))])
    assert bench.links.reply(b"r1", [(0, StatusQuery(1))])


def test_a_large_batch_is_split_over_several_frames_in_order(bench: Bench) -> None:
    connected(bench)
    client = bench.greet(b"r1", identity("c", is_member=False))
    bench.arrive(b"r1", client.seal(QUERY))
    bench.wires.replied.clear()
    assert bench.links.send("n2", MANY)
    assert bench.links.reply(b"r1", MANY)
    assert arrived(bench) == MANY
    assert [message for _, frame in bench.wires.replied for message in messages_in(client.receive(frame))] == MANY
    assert len(bench.wires.sent) == len(bench.wires.replied) > 1


def test_a_members_admission_is_rechecked_when_the_membership_changes(bench: Bench) -> None:
    peer = bench.greet(b"r1", identity("n2"))
    for members in ({"n1", "n2"}, {"n1"}, {"n1", "n2"}):
        bench.ears.members = members
        bench.ears.on_change()
        bench.ears.heard.clear()
        bench.arrive(b"r1", peer.seal(QUERY))
        bench.arrive(b"r1", peer.seal(QUERY))
        assert len(bench.ears.heard) == (2 if "n2" in members else 0)


def test_an_old_incarnation_of_a_member_is_ignored_once_a_newer_one_has_connected(bench: Bench) -> None:
    old = bench.greet(b"r1", identity("n2", 1))
    bench.arrive(b"r1", old.seal(QUERY))
    bench.arrive(b"r2", bench.greet(b"r2", identity("n2", 2)).seal(QUERY))
    bench.arrive(b"r1", old.seal(QUERY))
    assert len(bench.ears.heard) == 2
    assert bench.links.counters["stale-incarnation"] == 1


def test_an_idle_connection_is_evicted_for_a_new_one_and_must_repeat_its_handshake(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "CONNECTIONS_MAX", 3)
    bench.wires.clients_max = 10
    peers = {}
    for route in (b"0", b"1", b"2", b"3", b"2", b"4"):
        if route not in peers:
            peers[route] = bench.greet(route, identity("c", is_member=False))
        bench.arrive(route, peers[route].seal(QUERY))
    assert bench.ears.routes == {b"2", b"3", b"4"}
    assert peers[b"1"].receive(bench.arrive(b"1", peers[b"1"].seal(QUERY))) == RehelloWanted()


def test_no_message_is_lost_while_the_keys_are_renewed(bench: Bench) -> None:
    connected(bench)
    bench.links.send("n2", [(0, StatusQuery(1))])
    assert len(arrived(bench)) == 1
    bench.now += round(REKEY_AGE_SECONDS * 1000)
    bench.links.tick(bench.now)
    welcome = bench.welcome()
    bench.receive(welcome, FrameReceived(1, b"", bench.responder.seal(b"1", QUERY)))
    old_channel = bench.responder.channels[b"1"]
    bench.wires.sent.clear()
    bench.links.send("n2", [(0, StatusQuery(2))])
    assert arrived(bench) == [(0, StatusQuery(2))]
    assert bench.responder.channels[b"1"] is not old_channel
    bench.receive(FrameReceived(1, b"", bench.responder.seal(b"1", QUERY)))
    assert (len(bench.ears.heard), bench.ears.calls) == (2, [("up", "n2")])


def test_wiped_links_neither_send_nor_receive(bench: Bench) -> None:
    """A forked child must not act as its parent."""
    connected(bench)
    client = bench.greet(b"r1", identity("c", is_member=False))
    bench.arrive(b"r1", client.seal(QUERY))
    bench.links.wipe()
    assert not bench.links.send("n2", [(0, StatusQuery(1))])
    assert not bench.links.reply(b"r1", [(0, StatusQuery(1))])
    bench.arrive(b"r1", client.seal(QUERY))
    assert len(bench.ears.heard) == 1


def test_a_client_that_is_turned_away_after_the_handshake_can_say_why(bench: Bench) -> None:
    client = identity("c", is_member=False)
    bench.links = Links(cast(FrameTransport, bench.wires), KEYS, client, bench.ears, random_bytes=os.urandom)
    bench.links.connect("tcp://n2:1", "n2")
    bench.receive(ConnectionUp(1))
    bench.receive(bench.welcome())
    bench.receive(ConnectionDown(1))
    assert "too many clients" in bench.links.problems["n2"]
