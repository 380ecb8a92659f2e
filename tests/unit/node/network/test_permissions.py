"""Test the permissions of client keys by sending hand-crafted forbidden messages to a member."""

from __future__ import annotations

import base64
import os
from collections.abc import Iterator
from typing import Any, cast, get_args, get_origin, get_type_hints

import pytest

from coordlib import cbor
from coordlib.errors import ConfigError, PermissionDenied
from coordlib.eventual.log import KeyChange
from coordlib.machine.commands import COMMANDS, QUERIES, WRITES, KeyRole, error_reply
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions
from coordlib.node.network.links import Links
from coordlib.node.network.permissions import MESSAGE_ROLES, REQUEST_ROLES, screen
from coordlib.wire import messages as wire
from coordlib.wire.channel import Channel, ChannelIdentity
from coordlib.wire.faults import SealBroken
from coordlib.wire.handshake_initiator import Rejected
from coordlib.wire.keys import CLIENT_KEY_PREFIX, Claims, ClusterKeys, generate_secret
from coordlib.wire.messages import RequestKind, Requests, WireRequest
from coordlib.wire.schema import KINDS, encode_messages
from coordlib.wire.transport import FrameReceived, FrameTransport
from tests.support.harnesses.handshake import Accepting, Dialing
from tests.support.harnesses.links import KEYS, OTHER_KEYS, RecordingKernel, RecordingTransport, identity

CLIENT = Claims("orders", KeyRole.CLIENT)
READER = Claims("dashboard", KeyRole.READ_ONLY)
ROUTE = b"route"

# These lists repeat the policy on purpose, so that granting more takes a change in two places.
MESSAGES_OF_READERS = {
    "Requests",
    "LocalQuery",
    "StatusQuery",
    "DigestQuery",
    "ClientInfo",
    "GossipQuery",
    "GossipReply",
}
MESSAGES_OF_CLIENTS = MESSAGES_OF_READERS | {"Serving", "RoutedCall", "RoutedReply"}
COMMANDS_OF_OPERATORS = {"MemberRegistry.request", "IdWindows.skip", "Transactions.skip", "Maps.limit_history"}

both_keys = pytest.mark.parametrize("claims", [CLIENT, READER], ids=lambda claims: claims.name)


def keys_of(claims: Claims, secret: ClusterKeys = KEYS) -> ClusterKeys:
    return ClusterKeys.from_secrets([secret.epochs[0].make_client_key(claims)], "shop", is_client=True)


class AnsweringKernel(RecordingKernel):
    def __init__(self) -> None:
        super().__init__()
        self.answers: list[Any] = []

    def send_client(self, route: bytes, message: Any) -> None:
        self.answers.append(message)


class Member:
    """A member's real connection layer (`Links`), with a fake kernel that records the messages it receives."""

    def __init__(self, keys: ClusterKeys = KEYS) -> None:
        self.transport, self.kernel, self.wall_ms = RecordingTransport(), AnsweringKernel(), 1000
        self.links = Links(
            cast(FrameTransport, self.transport),
            keys,
            identity("n1"),
            self.kernel,
            random_bytes=os.urandom,
            wall_clock=lambda: self.wall_ms,
        )

    def greet(self, keys: ClusterKeys, peer: ChannelIdentity | None = None) -> Any:
        """Send a HELLO. Return the sender's handshake result, or None if the member does not answer."""
        peer = peer or identity("app", is_member=False)
        self.peer = Dialing(keys, peer, expected_peer="n1", random_bytes=os.urandom)
        self.transport.replied.clear()
        self.links.receive([FrameReceived(0, ROUTE, self.peer.hello())], 0)
        return self.peer.receive(self.transport.replied[0][1]) if self.transport.replied else None

    def send(self, *messages: Any) -> list[Any]:
        """Send one batch, and return the messages that reach the kernel."""
        self.kernel.received.clear()
        self.kernel.answers.clear()
        frame = self.peer.seal(encode_messages([(0, message) for message in messages]))
        self.links.receive([FrameReceived(0, ROUTE, frame)], 0)
        return [message for _, message in self.kernel.received]

    def refusal(self, message: Any) -> str:
        """Send a message that must be refused, and return the text of the answer."""
        assert self.send(message) == []
        match self.kernel.answers:
            case [wire.Refusal(code="permission-denied", message=text)]:
                return text
            case [wire.Replies(replies=[wire.Reply(7, wire.ReplyStatus.ERROR, body)])]:
                pass
            case [wire.LocalReply(body=body) | wire.RoutedReply(status=wire.CallStatus.ERROR, body=body)]:
                pass
            case answers:
                pytest.fail(f"unexpected answers: {answers}")
        error = error_reply(body)
        assert isinstance(error, PermissionDenied)
        return error.message


def connected(claims: Claims) -> Member:
    member = Member()
    assert isinstance(member.greet(keys_of(claims)), Channel)
    return member


def blank(kind: Any) -> Any:
    """Return the simplest value of a message type."""
    if get_origin(kind) is tuple:
        return () if get_args(kind)[-1] is ... else tuple(map(blank, get_args(kind)))
    if hasattr(kind, "_fields"):
        return kind(*map(blank, get_type_hints(kind).values()))
    return (get_origin(kind) or kind)()


def request(kind: int, body: bytes = b"", session: int = 0) -> Requests:
    return Requests((WireRequest(7, kind, session, 0, 0, body),))


def encodings_of(number: int, argument_count: int) -> Iterator[bytes]:
    """
    Yield four encodings of the command `number`.

    The first is the usual encoding, and the second adds a lock guard. The last two use CBOR headers that are longer
    than necessary.
    """
    arguments = [0] * argument_count
    yield cbor.encode([number, *arguments])
    yield cbor.encode([[b"lock", 1], number, *arguments])
    yield bytes([0x98, 1 + argument_count, 0x18, number, *arguments])
    yield bytes([0x81 + argument_count, 0x19, 0, number, *arguments])


def test_every_message_request_command_and_query_declares_a_role() -> None:
    assert MESSAGE_ROLES.keys() == KINDS.keys()
    assert REQUEST_ROLES.keys() == set(RequestKind)
    assert {declared.role for declared in COMMANDS.values()} <= {KeyRole.CLIENT, KeyRole.MEMBER}
    assert {declared.role for declared in QUERIES.values()} <= set(KeyRole)


def test_no_operation_in_a_transaction_needs_a_higher_role_than_the_transaction() -> None:
    """Members authorise a transaction as a whole, so a privileged operation inside one would bypass the check."""
    assert all(declared.role <= Transactions.read.role for declared in QUERIES.values())
    changed_kinds = {declared.kind.__name__ for declared in WRITES.values()}
    assert changed_kinds == {"Maps", "Counters", "Streams", "Locks"}
    assert Transactions.decide.role is KeyRole.CLIENT


@both_keys
def test_the_transport_is_told_to_trust_only_a_key_that_may_write(
    claims: Claims, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = connected(claims)
    trusted: list[bytes] = []
    monkeypatch.setattr(member.transport, "trust_route", trusted.append, raising=False)
    member.send()
    assert trusted == ([ROUTE] if claims is CLIENT else [])


def test_a_message_without_a_declaration_is_refused() -> None:
    allowed, denials = screen(CLIENT, [(0, object())])
    assert (allowed, len(denials)) == ([], 1)


@both_keys
def test_a_key_cannot_send_the_messages_of_higher_roles(claims: Claims) -> None:
    member = connected(claims)
    allowed = MESSAGES_OF_CLIENTS if claims is CLIENT else MESSAGES_OF_READERS
    for kind in KINDS:
        if kind.__name__ not in allowed:
            assert f"{claims.name!r} does not allow the message {kind.__name__}" in member.refusal(blank(kind))
    assert "log records" in member.refusal(wire.ClientInfo(b"", 0, "", wants_log=True))


@both_keys
def test_a_key_cannot_send_the_commands_of_higher_roles_in_any_encoding(claims: Claims) -> None:
    member = connected(claims)
    for number, declared in COMMANDS.items():
        is_allowed = claims is CLIENT and not (declared.is_internal or declared.name in COMMANDS_OF_OPERATORS)
        for body in encodings_of(number, len(declared.checks)):
            for message in (request(RequestKind.COMMAND, body), request(RequestKind.COMMAND, body, session=5)):
                if is_allowed:
                    assert member.send(message) == [message]
                else:
                    assert f"{claims.name!r} does not allow the command {declared.name}" in member.refusal(message)


@both_keys
def test_a_key_cannot_send_operator_requests_or_unknown_requests(claims: Claims) -> None:
    member = connected(claims)
    assert "BACKUP" in member.refusal(request(RequestKind.BACKUP, cbor.encode((0, ""))))
    assert "TRANSFER" in member.refusal(request(RequestKind.TRANSFER, cbor.encode((1, "n2"))))
    for kind in set(range(32)) - {
        RequestKind.COMMAND,
        RequestKind.QUERY,
        RequestKind.WAIT,
        RequestKind.KEEP_ALIVE,
        RequestKind.RECEIPT,
        *([RequestKind.WITNESS] if claims.role is KeyRole.CLIENT else []),
    }:
        member.refusal(request(kind, Maps.size.encode(b"m")))
    for body in (b"", b"\xff", b"\x80", cbor.encode([250]), cbor.encode([[], [], 32]), cbor.encode([True, 0])):
        member.refusal(request(RequestKind.COMMAND, body))
        member.refusal(request(RequestKind.QUERY, body))
        member.refusal(wire.LocalQuery(1, 0, body))


def test_a_large_body_whose_keys_may_collide_is_refused_without_being_decoded() -> None:
    body = cbor.encode([[], Maps.size.number, dict.fromkeys(range(3000))])
    assert "does not know" in connected(READER).refusal(request(RequestKind.QUERY, body))


def test_a_read_only_key_cannot_touch_a_session_or_an_eventual_map() -> None:
    member = connected(READER)
    query = Maps.size.encode(b"m")
    for kind in (RequestKind.KEEP_ALIVE, RequestKind.QUERY):
        assert "session" in member.refusal(request(kind, query, session=5))
    member.refusal(request(RequestKind.WAIT, query))
    assert "session" in member.refusal(wire.ClientInfo(b"", 5, "a process that is about to exit", False))
    changes = blank(wire.GossipReply)._replace(changes=(KeyChange(b"m", b"k", b"v"),))
    assert "eventual map" in member.refusal(changes)


def test_only_the_forbidden_part_of_a_batch_is_refused_and_it_is_logged_once() -> None:
    member = connected(READER)
    read = WireRequest(1, RequestKind.QUERY, 0, 0, 0, Maps.size.encode(b"m"))
    write = WireRequest(2, RequestKind.COMMAND, 5, 1, 1, Maps.clear.encode(b"m"))
    status = wire.StatusQuery(3)
    assert member.send(Requests((write, read, write)), wire.Serving(5), status) == [Requests((read,)), status]
    assert len(member.kernel.answers) == member.links.counters["permission-denied"] == 3
    (event,) = member.links.faults.events
    assert "the read-only key 'dashboard' does not allow the command Maps.clear" in event.message


def test_a_second_handshake_on_a_connection_inherits_nothing_from_the_first() -> None:
    member = connected(CLIENT)
    assert member.send(wire.Serving(5)) == [wire.Serving(5)]
    member.greet(keys_of(READER))
    member.refusal(wire.Serving(5))
    assert member.kernel.calls == [("attached", "app"), ("gone", ROUTE), ("attached", "app")]


@both_keys
def test_a_key_cannot_pose_as_a_member(claims: Claims) -> None:
    assert Member().greet(keys_of(claims), identity("n2")) is None
    with pytest.raises(ConfigError, match="needs the cluster secret"):
        ClusterKeys.from_secrets([KEYS.epochs[0].make_client_key(claims)], "shop")
    with pytest.raises(PermissionDenied, match="deriving keys"):
        keys_of(claims).epochs[0].make_client_key(READER)

    impostor = keys_of(claims)
    impostor.epochs[0].claims = None
    victim = Dialing(KEYS, identity("n2"), expected_peer="n1", random_bytes=os.urandom)
    with pytest.raises(SealBroken):
        Accepting(impostor, identity("n1"), random_bytes=os.urandom).receive(ROUTE, victim.hello())


@pytest.mark.parametrize(
    "forged",
    [
        None,
        Claims("dashboard", KeyRole.CLIENT, 2000),
        Claims("dashboard", KeyRole.MEMBER, 2000),
        Claims("dashboard", KeyRole.READ_ONLY, 0),
        Claims("other", KeyRole.READ_ONLY, 2000),
    ],
)
def test_a_holder_cannot_change_its_claims(forged: Claims | None) -> None:
    keys = keys_of(READER._replace(expires_ms=2000))
    keys.epochs[0].claims = forged
    assert Member().greet(keys) is None


def test_a_key_contains_no_material_of_a_higher_role() -> None:
    def fields(claims: Claims) -> list[Any]:
        text = KEYS.epochs[0].make_client_key(claims).removeprefix(CLIENT_KEY_PREFIX)
        return list(cbor.decode(base64.urlsafe_b64decode(text + "===")[:-4]))

    epoch = KEYS.epochs[0]
    shared = ["shop", epoch.epoch_id, epoch.curve.server_public, epoch.curve.client_secret]
    assert [field for field in fields(READER) if field in fields(CLIENT)] == shared
    assert not {epoch.handshake_psk, epoch.curve.server_secret, bytes(32)} & {*fields(READER), *fields(CLIENT)}
    assert keys_of(READER).epochs[0].export_mac is None


def test_changing_the_secret_revokes_a_key() -> None:
    both = ClusterKeys([*OTHER_KEYS.epochs, *KEYS.epochs])
    assert isinstance(Member(both).greet(keys_of(CLIENT)), Channel)
    assert Member(OTHER_KEYS).greet(keys_of(CLIENT)).code == "wrong-secret"


def test_an_expired_key_loses_its_connection_and_cannot_open_another() -> None:
    claims = CLIENT._replace(expires_ms=2000)
    member = connected(claims)
    member.wall_ms = 1999
    member.links.tick(0)
    assert member.send(wire.StatusQuery(1))

    member.wall_ms = 2000
    member.links.tick(0)
    assert member.transport.dropped == [ROUTE]
    assert member.send(wire.StatusQuery(2)) == []
    rejected = member.greet(keys_of(claims))
    assert isinstance(rejected, Rejected)
    assert "'orders', which has expired" in rejected.message


def test_a_handshake_begun_before_the_expiry_is_useless_afterwards() -> None:
    member = connected(CLIENT._replace(expires_ms=2000))
    member.wall_ms = 2000
    assert member.send(wire.StatusQuery(1)) == []


def test_a_wrong_client_key_is_explained_without_showing_it() -> None:
    key, reader = (KEYS.epochs[0].make_client_key(claims) for claims in (CLIENT, READER))
    for secrets, cluster, text in (
        ([key[:-9]], "shop", "damaged"),
        ([key], "bank", "for the cluster 'shop'"),
        ([key, reader], "shop", "mixture"),
        ([generate_secret(os.urandom), key], "shop", "mixture"),
    ):
        with pytest.raises(ConfigError, match=text) as caught:
            ClusterKeys.from_secrets(secrets, cluster, is_client=True)
        assert key[:30] not in str(caught.value)
