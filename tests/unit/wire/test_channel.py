"""Tests of the channel between two nodes: handshake, sealed messages, and bad input."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib import cbor
from coordlib.errors import AuthenticationError, ForkedError, ProtocolError, RemoteProtocolError, UsageError
from coordlib.wire import cose, handshake_initiator
from coordlib.wire.channel import Channel, ChannelIdentity
from coordlib.wire.faults import (
    MalformedFrame,
    ReplayedFrame,
    SealBroken,
    UnknownSession,
    UnsupportedVersion,
    WrongCluster,
    WrongPeer,
    WrongSecret,
)
from coordlib.wire.handshake import HANDSHAKE_SIZE_MAX, HELLO_AAD, frame_digest, welcome_aad
from coordlib.wire.handshake_initiator import RehelloWanted, Rejected
from coordlib.wire.handshake_responder import HelloAccepted, RejectFrame
from coordlib.wire.keys import ClusterKeys, generate_secret
from coordlib.wire.primitives import hkdf
from tests.support.harnesses.handshake import Accepting, Dialing, Received

fuzz = settings(max_examples=150)


def randomness(seed: int) -> Callable[[int], bytes]:
    """Return a deterministic replacement for `os.urandom`."""
    calls = [0]

    def random_bytes(size: int) -> bytes:
        calls[0] += 1
        return hkdf(seed.to_bytes(8, "big"), salt=b"test", info=calls[0].to_bytes(8, "big"), size=size)

    return random_bytes


OLD = generate_secret(randomness(101))
NEW = generate_secret(randomness(102))
OTHER = generate_secret(randomness(103))
KEYS = ClusterKeys.from_secrets([OLD], "shop")
A = ChannelIdentity("shop", "a", 1111, True, b"disk-a")
B = ChannelIdentity("shop", "b", 2222, True, b"disk-b")
CLIENT = ChannelIdentity("shop", "client-7", 3333, False, b"")
ROUTE = b"\x00route"


def initiator(
    keys: ClusterKeys = KEYS, identity: ChannelIdentity = A, expected_peer: str | None = "b", seed: int = 1
) -> Dialing:
    return Dialing(keys, identity, expected_peer=expected_peer, random_bytes=randomness(seed))


def responder(keys: ClusterKeys = KEYS, identity: ChannelIdentity = B, seed: int = 2, **limits: int) -> Accepting:
    return Accepting(keys, identity, random_bytes=randomness(seed), **limits)


def welcome(right: Accepting, hello: bytes, route: bytes = ROUTE) -> bytes:
    accepted = right.receive(route, hello)
    assert isinstance(accepted, HelloAccepted)
    return accepted.reply_frame


def handshake(left: Dialing, right: Accepting, route: bytes = ROUTE, *, is_rekey: bool = False) -> None:
    """Run a whole handshake, until the initiator has its channel."""
    assert isinstance(left.receive(welcome(right, left.hello(is_rekey=is_rekey), route)), Channel)


def connected(left: Dialing | None = None, right: Accepting | None = None) -> tuple[Dialing, Accepting]:
    """Return an initiator and a responder that have completed a handshake and exchanged a message each way."""
    left, right = left or initiator(), right or responder()
    handshake(left, right)
    assert isinstance(right.receive(ROUTE, left.seal(b"first")), Received)
    assert isinstance(left.receive(right.seal(ROUTE, b"first")), Received)
    return left, right


def rejection(right: Accepting, frame: bytes, route: bytes = ROUTE) -> RejectFrame:
    rejected = right.receive(route, frame)
    assert isinstance(rejected, RejectFrame)
    return rejected


# ------------------------------------------------------------------------------------- handshake and messages


def test_both_ends_identify_each_other_and_exchange_messages() -> None:
    left, right = initiator(), responder()
    assert left.receive(welcome(right, left.hello())).peer == B
    assert right.channels == {}  # the responder hands over its channel only with the first message
    assert right.receive(ROUTE, left.seal(b"one")) == Received(A, b"one")
    assert right.receive(ROUTE, left.seal(b"two")) == Received(A, b"two")
    assert left.receive(right.seal(ROUTE, b"three")) == Received(B, b"three")
    assert left.receive(right.seal(ROUTE, b"")) == Received(B, b"")


def test_a_client_that_knows_only_an_address_accepts_any_member() -> None:
    left, right = connected(initiator(identity=CLIENT, expected_peer=None))
    assert left.channel is not None and left.channel.peer == B
    assert right.channels[ROUTE].peer == CLIENT


def test_frames_have_a_plain_header_and_an_encrypted_body() -> None:
    left, right = connected()
    for frame in (left.hello(is_rekey=True), left.seal(b"secret words"), right.seal(ROUTE, b"secret words")):
        assert frame[:2] == b"\xc1\x01"
        assert b"secret words" not in frame
    assert len(left.seal(b"")) == 2 + 23 + cose.TAG_SIZE  # the COSE envelope takes 23 bytes


def test_the_first_bytes_of_every_frame_are_those_of_the_documented_format() -> None:
    left, right, stranger = initiator(), responder(), responder(ClusterKeys.from_secrets([OTHER], "shop"))
    hello = left.hello()
    reply = welcome(right, hello)
    left.receive(reply)
    sealed = left.seal(b"x" * 100)
    assert hello[:3].hex() == reply[:3].hex() == "c10184"
    assert rejection(stranger, hello).reply_frame[:3].hex() == "c10088"
    assert rejection(stranger, sealed).reply_frame[:3].hex() == "c10082"
    kid = sealed[9:13].hex()
    assert sealed[:25].hex() == "c101" + "834f" + "a3010304" + "44" + kid + "0644" + "00000000" + "a0" + "5a00000074"


def test_every_handshake_makes_new_keys() -> None:
    left, right = initiator(), responder()
    hellos, sealed = set(), set()
    for _ in range(3):
        handshake(left, right)
        sealed.add(left.seal(b"x"))
        hellos.add(left.hello())
    assert len(hellos) == len(sealed) == 3


def test_the_same_randomness_gives_the_same_frames() -> None:
    """Simulations are reproducible only if the channel has no other source of randomness."""

    def run() -> list[bytes]:
        left, right = initiator(), responder()
        reply = welcome(right, left.hello())
        left.receive(reply)
        return [reply, left.seal(b"x")]

    assert run() == run()


def test_the_two_directions_have_different_keys() -> None:
    left, right = connected()
    with pytest.raises(ProtocolError):
        left.receive(left.seal(b"x"))
    with pytest.raises(UnknownSession):
        left.receive(left.seal(b"x"))
    frame = right.seal(ROUTE, b"x")
    assert isinstance(right.receive(ROUTE, frame), RejectFrame)


# ------------------------------------------------------------------------------------- replacing a session


def test_rekeying_loses_no_message() -> None:
    left, right = connected()
    hello = left.hello(is_rekey=True)
    assert left.channel is not None
    # The old session stays in use until the other end has used the new one.
    assert right.receive(ROUTE, left.seal(b"old 1")) == Received(A, b"old 1")
    reply = welcome(right, hello)
    late = right.seal(ROUTE, b"sealed with the old session")
    assert right.receive(ROUTE, left.seal(b"old 2")) == Received(A, b"old 2")
    left.receive(reply)
    left.forget_previous_keys()  # has no effect yet, because the other side has not used the new keys
    assert left.receive(late) == Received(B, b"sealed with the old session")
    assert right.receive(ROUTE, left.seal(b"new")) == Received(A, b"new")
    assert left.receive(right.seal(ROUTE, b"new")) == Received(B, b"new")
    assert len(right._half_open) == 0
    left.forget_previous_keys()
    with pytest.raises(UnknownSession):
        left.receive(late)


def test_a_session_needs_new_keys_after_many_messages_or_an_hour() -> None:
    left, right = connected()
    assert not left.needs_rekey()
    assert not left.needs_rekey(3599)
    assert left.needs_rekey(3600)
    assert left.channel is not None
    left.channel.sealer.counter = handshake_initiator.REKEY_MESSAGES
    assert left.needs_rekey()
    handshake(left, right, is_rekey=True)
    assert not left.needs_rekey()
    left.channel.opener.highest = handshake_initiator.REKEY_MESSAGES
    assert left.needs_rekey()
    assert not initiator().needs_rekey(10_000)


def test_a_new_hello_drops_the_old_session() -> None:
    left, right = connected()
    old = right.seal(ROUTE, b"x")
    left.hello()
    assert left.channel is None
    with pytest.raises(UnknownSession):
        left.receive(old)


def test_messages_for_an_old_connection_do_not_open_on_a_new_one() -> None:
    """After reconnecting, ZeroMQ can deliver a burst of queued frames that were encrypted for the old connection."""
    left, right = connected()
    stale = [left.seal(b"%d" % n) for n in range(3)]
    answer = rejection(right, stale[0], b"new route")
    assert answer.code == "unknown-session"
    assert rejection(right, stale[1], b"new route") == answer
    with pytest.raises(UnknownSession):
        right.receive(b"new route", stale[2])
    reply = welcome(right, left.hello(), b"new route")
    # The answer to the burst concerns a session that the initiator has already dropped.
    with pytest.raises(UnknownSession):
        left.receive(answer.reply_frame)
    left.receive(reply)
    with pytest.raises(UnknownSession):
        left.receive(answer.reply_frame)
    assert right.receive(b"new route", left.seal(b"x")) == Received(A, b"x")


def test_a_welcome_to_an_older_hello_is_ignored() -> None:
    left, right = initiator(), responder()
    first, second = left.hello(), left.hello()
    late, reply = welcome(right, first), welcome(right, second)
    with pytest.raises(UnknownSession):
        left.receive(late)
    assert isinstance(left.receive(reply), Channel)
    with pytest.raises(UnknownSession):
        left.receive(reply)


def test_a_responder_without_the_session_asks_for_a_new_hello_at_growing_intervals() -> None:
    """
    A responder that has lost its session must keep asking for a new handshake, because a request may be dropped.

    The responder can only ask in reply to an incoming frame. It asks often at first, so that even a quiet connection
    recovers quickly. This is a regression test for simulator seed 4254.
    """
    left, _ = connected()
    restarted = responder(seed=77)
    answer = rejection(restarted, left.seal(b"x"))
    assert answer.code == "unknown-session"
    answered = [1]
    for number in range(2, 201):
        try:
            rejection(restarted, left.seal(b"x"))
        except UnknownSession:
            continue
        answered.append(number)
    assert answered == [1, 2, 4, 8, 16, 32, 64, 128, 192]
    assert left.receive(answer.reply_frame) == RehelloWanted()
    assert left.channel is not None
    handshake(left, restarted)
    assert restarted.receive(ROUTE, left.seal(b"x")) == Received(A, b"x")


# ------------------------------------------------------------------------------------- refusals and their messages


def test_a_wrong_secret_is_explained() -> None:
    left, right = initiator(ClusterKeys.from_secrets([OTHER], "shop")), responder()
    answer = rejection(right, left.hello())
    assert answer.code == WrongSecret.code
    ours, theirs = (keys.epoch_ids[0].hex() for keys in (ClusterKeys.from_secrets([OTHER], "shop"), KEYS))
    rejected = left.receive(answer.reply_frame)
    assert isinstance(rejected, Rejected)
    assert rejected == Rejected(
        "wrong-secret",
        f"node 'b' refused our cluster secret: COORDLIB_SECRET differs (our key epoch is {ours}, it accepts {theirs})",
        (1, 1),
        None,
    )
    assert ours in answer.message
    assert left.channel is None


def test_refusals_are_rate_limited_per_route() -> None:
    left, right = initiator(ClusterKeys.from_secrets([OTHER], "shop")), responder()
    rejection(right, left.hello())
    rejection(right, left.hello())
    with pytest.raises(WrongSecret):
        right.receive(ROUTE, left.hello())
    rejection(right, left.hello(), b"another route")
    right.drop(ROUTE)
    rejection(right, left.hello())


def test_a_node_with_both_secrets_falls_back_to_the_old_one() -> None:
    left = initiator(ClusterKeys.from_secrets([NEW, OLD], "shop"))
    right = responder()
    rejected = left.receive(rejection(right, left.hello()).reply_frame)
    assert isinstance(rejected, Rejected)
    assert rejected.retry_epoch_index == 1
    left.use_epoch(1)
    handshake(left, right)
    assert right.receive(ROUTE, left.seal(b"x")) == Received(A, b"x")


@pytest.mark.parametrize("theirs", [[NEW], [NEW, OLD], [OLD, NEW]])
def test_every_common_secret_works_and_the_first_is_tried_first(theirs: list[str]) -> None:
    left = initiator(ClusterKeys.from_secrets([NEW, OLD], "shop"))
    right = responder(ClusterKeys.from_secrets(theirs, "shop"))
    handshake(left, right)
    assert left.epoch_index == 0


def test_using_a_missing_secret_is_a_usage_error() -> None:
    with pytest.raises(UsageError):
        initiator().use_epoch(1)


def test_another_cluster_name_is_explained() -> None:
    """A wrong cluster name also produces wrong keys. The error must blame the name, not the secret."""
    other = ChannelIdentity("bank", "a", 1, True, b"")
    left = initiator(ClusterKeys.from_secrets([OLD], "bank"), other)
    answer = rejection(responder(), left.hello())
    assert answer.code == WrongCluster.code
    rejected = left.receive(answer.reply_frame)
    assert isinstance(rejected, Rejected)
    assert "belongs to cluster 'shop', this node to 'bank'" in rejected.message


def test_reaching_the_wrong_node_is_explained() -> None:
    left, right = initiator(expected_peer="c"), responder()
    answer = rejection(right, left.hello())
    assert answer.code == WrongPeer.code
    rejected = left.receive(answer.reply_frame)
    assert isinstance(rejected, Rejected)
    assert "node 'b' answers instead of 'c'" in rejected.message


def test_a_welcome_from_an_unexpected_node_is_refused() -> None:
    left, right = initiator(expected_peer="b"), responder()
    reply = welcome(right, left.hello())
    left._expected_peer = "c"  # as if "b" answered a HELLO that is meant for "c"
    with pytest.raises(WrongPeer):
        left.receive(reply)
    assert left.channel is None


def test_a_welcome_from_a_client_is_refused() -> None:
    left, right = initiator(expected_peer=None), responder(identity=CLIENT)
    reply = welcome(right, left.hello())
    with pytest.raises(WrongPeer):
        left.receive(reply)


def test_an_unknown_wire_version_is_answered_with_the_supported_ones() -> None:
    left, right = initiator(), responder()
    frame = bytearray(left.hello())
    frame[1] = 9
    answer = rejection(right, bytes(frame))
    assert answer.code == UnsupportedVersion.code
    assert answer.reply_frame[:2] == b"\xc1\x00"
    assert rejection(right, bytes(frame)) == answer
    with pytest.raises(UnsupportedVersion):
        right.receive(ROUTE, bytes(frame))
    with pytest.raises(UnsupportedVersion):
        left.receive(bytes(frame))


def test_version_ranges_without_overlap_are_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    left, right = initiator(), responder()
    monkeypatch.setattr(handshake_initiator, "WIRE_VERSION_MIN", 2)
    monkeypatch.setattr(handshake_initiator, "WIRE_VERSION_MAX", 3)
    hello = left.hello()
    monkeypatch.undo()
    rejected = left.receive(rejection(right, hello).reply_frame)
    assert isinstance(rejected, Rejected)
    assert rejected.code == "unsupported-version"
    assert rejected.versions == (1, 1)
    assert "upgrade" in rejected.message


def test_two_nodes_choose_the_highest_common_version(monkeypatch: pytest.MonkeyPatch) -> None:
    left, right = initiator(), responder()
    monkeypatch.setattr(handshake_initiator, "WIRE_VERSION_MAX", 3)
    hello = left.hello()
    monkeypatch.undo()
    assert isinstance(right.receive(ROUTE, hello), HelloAccepted)


def test_a_refusal_of_an_unknown_hello_is_ignored() -> None:
    """Refusals are not authenticated, so they must not disturb a session or a later handshake."""
    left = initiator(ClusterKeys.from_secrets([OTHER], "shop"))
    answer = rejection(responder(), left.hello())
    with pytest.raises(UnknownSession):
        initiator().receive(answer.reply_frame)
    left.hello()
    with pytest.raises(UnknownSession):
        left.receive(answer.reply_frame)
    left, _ = connected()
    with pytest.raises(UnknownSession):
        left.receive(answer.reply_frame)
    assert left.channel is not None


@pytest.mark.parametrize(
    "fields",
    [
        (3, b"x" * 8, "c", "n", "c", 1, 1),
        (4, b"x" * 8, "c", "n", "c", 1, 1, []),
        (3, b"x" * 8, "c", "n", "c", -1, 1, []),
        (3, b"x" * 8, "c", "n" * 256, "c", 1, 1, []),
        (3, b"x" * 8, "c", "n", "c", 1, 1, ["text"]),
        (3, b"x" * 8, "c", "n", "c", 1, 1, [b"12345"]),
        (3, b"x" * 8, "c", "n", "c", 1, 1, [b"1234"] * 9),
        (3, b"x"),
        (4, b"12345"),
        (5, b"1234"),
        (4, "1234"),
    ],
    ids=repr,
)
def test_invalid_refusals_are_malformed(fields: tuple[object, ...]) -> None:
    left = initiator()
    left.hello()
    with pytest.raises(MalformedFrame):
        left.receive(b"\xc1\x00" + cbor.encode(fields))


def test_an_unknown_refusal_code_is_shown_verbatim() -> None:
    left = initiator()
    digest = frame_digest(left.hello())
    rejected = left.receive(b"\xc1\x00" + cbor.encode((3, digest, "moon-phase", "b", "shop", 1, 2, [])))
    assert isinstance(rejected, Rejected)
    assert rejected.message == "node 'b' refused us: 'moon-phase'"


@pytest.mark.parametrize(
    ("position", "value", "error", "text"),
    [(1, 99, UnsupportedVersion, "version 99, which we did not offer"), (3, "bank", WrongCluster, "cluster 'bank'")],
)
def test_an_authentic_welcome_with_another_version_or_cluster_is_refused(
    position: int, value: object, error: type[Exception], text: str
) -> None:
    left, epoch = initiator(), KEYS.epochs[0]
    hello = left.hello()
    correct = welcome(responder(), hello)
    fields = list(cbor.decode(cose.peek_mac0(correct[2:])[1]))
    fields[position] = value
    wrong = cose.make_mac0(epoch.handshake_mac, cbor.encode(fields), welcome_aad(hello), kid=epoch.key_id)
    with pytest.raises(error, match=text):
        left.receive(correct[:2] + wrong)
    assert left.receive(correct).peer == B


# ------------------------------------------------------------------------------------- bad input


@pytest.mark.parametrize("frame", [b"", b"\xc1", b"\xc1\x01", b"\xc1\x00"], ids=bytes.hex)
def test_empty_and_very_short_frames_are_malformed(frame: bytes) -> None:
    left, right = connected()
    for receive in (left.receive, lambda data: right.receive(ROUTE, data)):
        with pytest.raises(MalformedFrame) as caught:
            receive(frame)
        assert caught.value.code == "malformed"


def test_a_frame_without_the_magic_byte_is_malformed() -> None:
    left, right = connected()
    for first in set(range(256)) - {0xC1}:
        with pytest.raises(MalformedFrame):
            right.receive(ROUTE, bytes((first,)) + left.seal(b"x")[1:])
        with pytest.raises(MalformedFrame):
            left.receive(bytes((first,)) + right.seal(ROUTE, b"x")[1:])


@pytest.mark.parametrize("third", [0x80, 0x82, 0x85, 0x00, 0xFF])
def test_a_frame_that_is_neither_sealed_nor_a_handshake_is_malformed(third: int) -> None:
    left, right = connected()
    frame = bytes((0xC1, 0x01, third)) + bytes(50)
    with pytest.raises(MalformedFrame):
        right.receive(ROUTE, frame)
    with pytest.raises(MalformedFrame):
        left.receive(frame)


def test_an_oversize_handshake_is_refused_before_decoding() -> None:
    """A node must not decode megabytes from unknown senders."""
    left, right = connected()
    for frame in (b"\xc1\x01\x84" + bytes(HANDSHAKE_SIZE_MAX), b"\xc1\x00\x84" + bytes(5000)):
        with pytest.raises(MalformedFrame):
            right.receive(ROUTE, frame)
        with pytest.raises(MalformedFrame):
            left.receive(frame)


def test_a_responder_refuses_a_request_for_a_new_hello() -> None:
    with pytest.raises(MalformedFrame):
        responder().receive(ROUTE, b"\xc1\x00" + cbor.encode((4, b"1234")))


def sealed_under(
    *, cluster: str = "shop", receiver: ChannelIdentity = B, sender: ChannelIdentity = A, direction: int = 0
) -> tuple[Accepting, bytes]:
    """
    Return a connected responder and a message that is encrypted with the correct session key.

    The arguments override fields of the message's additional authenticated data (AAD). With the defaults, the message
    is valid.
    """
    left, right = connected()
    assert left.channel is not None
    sealer = left.channel.sealer
    aad = cbor.encode(
        (
            *("coordlib", 1, cluster, sender.node, sender.incarnation),
            *(receiver.node, receiver.incarnation, direction, KEYS.epoch_ids[0]),
        )
    )
    sealer._aad_tail = cbor.encode(aad)
    return right, sealer.seal(b"x")


def test_the_helper_builds_the_real_authenticated_data() -> None:
    """If `sealed_under` always produced invalid frames, the tests that expect a refusal would prove nothing."""
    right, frame = sealed_under()
    assert right.receive(ROUTE, frame) == Received(A, b"x")


@pytest.mark.parametrize(
    "changed",
    [
        {"cluster": "bank"},
        {"receiver": B._replace(node="c")},
        {"receiver": B._replace(incarnation=2223)},
        {"sender": A._replace(node="c")},
        {"sender": A._replace(incarnation=1110)},
        {"direction": 1},
    ],
    ids=repr,
)
def test_a_message_for_another_cluster_receiver_or_incarnation_does_not_open(changed: dict[str, object]) -> None:
    right, frame = sealed_under(**changed)  # type: ignore[arg-type]
    with pytest.raises(SealBroken) as caught:
        right.receive(ROUTE, frame)
    assert caught.value.code == "auth-failed"
    assert isinstance(caught.value, AuthenticationError)


def test_a_message_changed_at_any_byte_is_refused_by_either_end() -> None:
    left, right = connected()
    to_right, to_left = left.seal(b"payload"), right.seal(ROUTE, b"payload")
    for position in range(len(to_right)):
        for mask in (0x01, 0x80, 0xFF):
            changed = bytearray(to_right)
            changed[position] ^= mask
            try:
                assert isinstance(right.receive(ROUTE, bytes(changed)), RejectFrame)
            except ProtocolError:
                pass
            changed = bytearray(to_left)
            changed[position] ^= mask
            with pytest.raises(ProtocolError):
                left.receive(bytes(changed))
    assert right.receive(ROUTE, to_right) == Received(A, b"payload")
    assert left.receive(to_left) == Received(B, b"payload")


def test_a_changed_or_truncated_handshake_establishes_nothing() -> None:
    left, right = initiator(), responder(routes_max=1000)
    hello = left.hello()
    reply = welcome(right, hello)
    before = len(right._half_open)
    for position in range(len(hello)):
        changed = bytearray(hello)
        changed[position] ^= 0x01
        for frame in (bytes(changed), hello[:position]):
            try:
                assert isinstance(right.receive(b"%d" % position, frame), RejectFrame)
            except ProtocolError:
                pass
    assert before == len(right._half_open)
    for position in range(len(reply)):
        changed = bytearray(reply)
        changed[position] ^= 0x01
        for frame in (bytes(changed), reply[:position]):
            with pytest.raises(ProtocolError):
                left.receive(frame)
    assert left.channel is None
    assert left.receive(reply).peer == B


def test_replayed_messages_are_refused() -> None:
    left, right = connected()
    to_right = [left.seal(b"%d" % n) for n in range(3)]
    to_left = [right.seal(ROUTE, b"%d" % n) for n in range(3)]
    for frame in to_right:
        right.receive(ROUTE, frame)
    for frame in to_left:
        left.receive(frame)
    for frame in to_right:
        with pytest.raises(ReplayedFrame) as caught:
            right.receive(ROUTE, frame)
        assert caught.value.code == "replayed"
        assert not isinstance(caught.value, AuthenticationError)
    for frame in to_left:
        with pytest.raises(ReplayedFrame):
            left.receive(frame)


def test_a_replayed_hello_cannot_hijack_or_disturb_a_session() -> None:
    """An attacker who replays a HELLO lacks the sender's ephemeral private key, and so cannot use the new session."""
    left, right = initiator(), responder()
    hello = left.hello()
    left.receive(welcome(right, hello))
    right.receive(ROUTE, left.seal(b"x"))
    for route in (ROUTE, b"thief"):
        replayed = right.receive(route, hello)
        assert isinstance(replayed, HelloAccepted)
        with pytest.raises(UnknownSession):
            left.receive(replayed.reply_frame)
    assert b"thief" not in right.channels
    assert right.receive(ROUTE, left.seal(b"y")) == Received(A, b"y")
    assert left.receive(right.seal(ROUTE, b"z")) == Received(B, b"z")


def test_a_message_opens_only_on_the_route_of_its_session() -> None:
    left, right = connected()
    frame = left.seal(b"x")
    assert isinstance(right.receive(b"thief", frame), RejectFrame)
    assert right.receive(ROUTE, frame) == Received(A, b"x")


def test_reflected_handshake_frames_are_refused() -> None:
    left, right = initiator(), responder()
    hello = left.hello()
    with pytest.raises(MalformedFrame):
        left.receive(hello)
    reply = welcome(right, hello)
    with pytest.raises(MalformedFrame):
        right.receive(ROUTE, reply)


def test_a_hello_without_the_secret_gets_no_reply() -> None:
    right = responder()
    other = ClusterKeys.from_secrets([OTHER], "shop")
    # The HELLO names a known key epoch, but its MAC is wrong.
    other.epochs[0].epoch_id = KEYS.epoch_ids[0]
    with pytest.raises(SealBroken):
        right.receive(ROUTE, initiator(other).hello())
    assert len(right._half_open) == 0


def test_an_ephemeral_key_of_low_order_is_refused() -> None:
    """A low-order key would make the shared secret predictable."""
    payload = cbor.encode((1, 1, 1, "shop", "a", 1, True, b"", "b", bytes(32), bytes(16), b"kidk"))
    mac = cose.make_mac0(KEYS.epochs[0].handshake_mac, payload, HELLO_AAD, kid=KEYS.epoch_ids[0])
    with pytest.raises(SealBroken):
        responder().receive(ROUTE, b"\xc1\x01" + mac)


@pytest.mark.parametrize(
    ("position", "value"),
    [
        (0, 2),
        (0, 3),
        (1, -1),
        (2, 2**63),
        (3, 5),
        (3, "s" * 256),
        (4, ""),
        (4, b"a"),
        (5, True),
        (5, 2**63),
        (6, 1),
        (7, bytes(65)),
        (8, None),
        (9, bytes(31)),
        (10, bytes(15)),
        (11, bytes(5)),
        (11, None),
    ],
)
def test_an_authenticated_hello_with_a_wrong_field_is_malformed(position: int, value: object) -> None:
    fields: list[object] = [1, 1, 1, "shop", "a", 1, True, b"", "b", bytes(range(32)), bytes(16), b"kidk"]
    fields[position] = value
    mac = cose.make_mac0(KEYS.epochs[0].handshake_mac, cbor.encode(fields), HELLO_AAD, kid=KEYS.epoch_ids[0])
    with pytest.raises(MalformedFrame):
        responder().receive(ROUTE, b"\xc1\x01" + mac)


# ------------------------------------------------------------------------------------- bounds and clean-up


def test_half_open_sessions_are_bounded_and_the_oldest_is_dropped() -> None:
    """A flood of HELLOs may disrupt other handshakes, but must not affect an established session."""
    live, right = initiator(), responder(routes_max=4)
    handshake(live, right)
    right.receive(ROUTE, live.seal(b"x"))
    waiting = [initiator(seed=10 + n) for n in range(6)]
    for n, left in enumerate(waiting):
        handshake(left, right, b"route %d" % n)
    assert len(right._half_open) == 4
    assert isinstance(right.receive(b"route 0", waiting[0].seal(b"x")), RejectFrame)
    assert isinstance(right.receive(b"route 5", waiting[5].seal(b"x")), Received)
    assert isinstance(right.receive(ROUTE, live.seal(b"x")), Received)


def test_a_route_has_one_half_open_session() -> None:
    """A new HELLO replaces the connection's pending handshake, so that one peer cannot use up all handshake slots."""
    left, right = initiator(), responder()
    for _ in range(10):
        handshake(left, right)
    assert len(right._half_open) == 1


def test_the_table_of_faults_is_bounded() -> None:
    right = responder(routes_max=3)
    left, _ = connected()
    for n in range(50):
        rejection(right, left.seal(b"x"), b"%d" % n)
    assert len(right._refusal_counts) == 3


def test_dropping_a_route_ends_its_pending_handshake() -> None:
    left, right = initiator(), responder()
    handshake(left, right)
    right.drop(ROUTE)
    right.drop(b"never heard of")
    assert isinstance(right.receive(ROUTE, left.seal(b"x")), RejectFrame)


def test_wiped_ends_cannot_begin_or_finish_a_handshake() -> None:
    """Keys are wiped in a forked child so that it cannot impersonate its parent."""
    keys = ClusterKeys.from_secrets([OLD], "shop")
    left, right = initiator(keys), responder(keys)
    handshake(left, right)
    frame = left.seal(b"x")
    keys.wipe()
    left.wipe()
    right.wipe()
    with pytest.raises(ForkedError):
        left.hello()
    assert isinstance(right.receive(ROUTE, frame), RejectFrame)


@pytest.mark.parametrize(
    "identity",
    [
        A._replace(node=""),
        A._replace(cluster=""),
        A._replace(node="n" * 256),
        A._replace(incarnation=-1),
        A._replace(incarnation=2**63),
        A._replace(disk_id=bytes(65)),
    ],
)
def test_an_identity_that_peers_would_refuse_is_refused_locally(identity: ChannelIdentity) -> None:
    with pytest.raises(UsageError):
        initiator(identity=identity)
    with pytest.raises(UsageError):
        responder(identity=identity)


# ------------------------------------------------------------------------------------- fuzz


def attempt(left: Dialing, right: Accepting, frame: bytes) -> None:
    for receive in (left.receive, lambda data: right.receive(ROUTE, data)):
        try:
            receive(frame)
        except RemoteProtocolError, AuthenticationError:
            pass


@pytest.mark.slow
@fuzz
@given(st.binary(max_size=200), st.sampled_from([b"", b"\xc1\x00", b"\xc1\x01", b"\xc1\x01\x83", b"\xc1\x01\x84"]))
def test_arbitrary_frames_raise_only_protocol_errors(body: bytes, head: bytes) -> None:
    left, right = connected()
    left.hello(is_rekey=True)
    attempt(left, right, head + body)
    assert isinstance(right.receive(ROUTE, left.seal(b"still here")), Received)


@pytest.mark.slow
@fuzz
@given(st.data())
def test_changed_frames_raise_only_protocol_errors(data: st.DataObject) -> None:
    left, right = connected()
    hello = left.hello(is_rekey=True)
    reply = welcome(right, hello)
    stranger = initiator(ClusterKeys.from_secrets([OTHER], "shop"))
    frames = [
        *(hello, reply, left.seal(b"abc"), right.seal(ROUTE, b"abc")),
        *(rejection(right, stranger.hello(), b"1").reply_frame, rejection(right, left.seal(b""), b"2").reply_frame),
    ]
    frame = bytearray(data.draw(st.sampled_from(frames)))
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, len(frame)))
        frame[at : at + data.draw(st.integers(0, 3))] = data.draw(st.binary(max_size=4))
    attempt(left, right, bytes(frame))
    assert isinstance(right.receive(ROUTE, left.seal(b"still here")), Received)
