"""
Derivation of all keys, including client keys, from the cluster secret.

An operator configures one secret, but a node needs separate keys for the transport's encryption (CURVE), for its own
handshake (handshake.py), and for signing transactions that are *exported* to another service. Start at
`ClusterKeys.from_secrets`.

The secret authenticates *the cluster*: any holder of it can pose as any node. A *client key* is a restricted substitute
for the secret, which is limited by its `Claims`.

Client keys are derived from the secret instead of being stored in the log. A table of users in the log would need a
quorum before any client could connect, even a client that only wants to ask why there is no quorum. Such a table would
also have to survive restores and span shards. Certificates would add a signature scheme for the same result.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.errors import ConfigError, ForkedError, PermissionDenied
from coordlib.machine.commands import KeyRole
from coordlib.wire.cose import MACKey
from coordlib.wire.faults import MalformedFrame
from coordlib.wire.primitives import hkdf, public_key

__all__ = ["EPOCH_ID_SIZE", "Claims", "ClusterKeys", "CurveKeys", "EpochKeys", "generate_secret"]

SECRET_PREFIX: Final = "coord1-"
SECRET_SIZE: Final = 32
SECRETS_MAX: Final = 8
CLIENT_KEY_PREFIX: Final = "coordkey1-"
EPOCH_ID_SIZE: Final = 4

_CHECKSUM_SIZE: Final = 4
_QUOTES: Final = "\"'`\u2018\u2019\u201c\u201d"
_SECRET_AMONG_TEXT: Final = re.compile(r"[^\w-]coord(key)?1-|^coord(key)?1-\S+\s")
# Claims in their packed form. The role is 1 for a read-only key, and 2 for any other client key.
_CLAIMS: Final = re.compile(rb"(?P<role>[\x01\x02])(?P<expiry>.{8})(?P<name>[\w.-]{1,63})", re.DOTALL)


def generate_secret(random_bytes: Callable[[int], bytes]) -> str:
    """
    Return a new cluster secret. `random_bytes` is `os.urandom`, or a deterministic source in tests.

    A secret must be random, because anyone who has recorded one handshake can test guesses offline, and would soon find
    a secret that a person had chosen.
    """
    return SECRET_PREFIX + _to_base64(random_bytes(SECRET_SIZE))


class Claims(NamedTuple):
    """
    The name, role and expiry time that a client key grants to its holder.

    The holder's handshake keys are derived from the secret and from these claims. It states the claims in its HELLO,
    the first frame of the handshake, and the member derives the same keys again. So members store nothing, and a holder
    that changes its claims no longer has the matching keys.
    """

    name: str
    role: KeyRole
    expires_ms: int = 0  # in milliseconds since 1970, or 0 if the key never expires

    def pack(self) -> bytes:
        """Encode the claims as one byte for the role, eight for the expiry time, and the name in ASCII."""
        return bytes((self.role,)) + self.expires_ms.to_bytes(8) + self.name.encode()

    @classmethod
    def unpack(cls, data: bytes) -> Claims:
        """
        Decode claims that were encoded with `pack`.

        Raise `MalformedFrame` if they are not valid for a client key.
        """
        match = _CLAIMS.fullmatch(data)
        if match is None:
            raise MalformedFrame("the claims of a client key are invalid")
        return cls(match["name"].decode(), KeyRole(ord(match["role"])), int.from_bytes(match["expiry"]))

    def has_expired(self, wall_ms: int) -> bool:
        return 0 < self.expires_ms <= wall_ms

    def denial(self, operation: str, needed: KeyRole = KeyRole.CLIENT) -> PermissionDenied:
        """Return the error for an operation that needs a higher role than this key has."""
        kind = "read-only" if self.role is KeyRole.READ_ONLY else "client"
        remedy = "the cluster secret" if needed is KeyRole.MEMBER else "a key made without --read-only"
        return PermissionDenied(
            f"the {kind} key {self.name!r} does not allow {operation}, so nothing was changed. That needs {remedy}",
            key=self.name,
            operation=operation,
        )


class CurveKeys(NamedTuple):
    """
    The transport's server and client Curve25519 key pairs, as raw bytes in the same order as `TransportKeys`.

    `server_secret` is empty when the keys come from a client key.
    """

    server_public: bytes
    server_secret: bytes
    client_public: bytes
    client_secret: bytes

    def __repr__(self) -> str:
        return f"CurveKeys(server_public={self.server_public.hex()}, client_public={self.client_public.hex()})"


class _ClientKeyParts(NamedTuple):
    """The parts of a client key that its holder cannot derive from the key's seed, and so is given ready-made."""

    epoch_id: bytes
    claims: bytes  # packed
    curve_server_public: bytes
    curve_client_secret: bytes
    export_key: bytes  # empty in a read-only key


class EpochKeys:
    """
    The set of keys derived from one cluster secret or one client key.

    Each key is derived from `ikm` and a label with HKDF-SHA256. Changing a label or a parameter makes new nodes
    incompatible with old nodes. These are the labels::

        "curve server", "curve client"    the transport's X25519 private keys
        "handshake mac"                   authenticates the frames of a handshake
        "handshake psk"                   a pre-shared key, which is mixed into the keys that a handshake yields
        "export mac"                      signs exported transactions, and the services' votes on them
        "epoch id"                        its first 4 bytes are public, and name the secret
        "client keys"                     the root of all client keys

    The holder of a client key derives only the two handshake keys.

    Args:
        ikm: The input key material: the 32 bytes of the cluster secret, or the seed of a client key.
        client_parts: The other parts of the client key, or None for the cluster secret.

    Attributes:
        epoch_id: The public id of the secret. A client key has the id of the secret from which it was made.
        handshake_mac: The key that authenticates the frames of a handshake.
        claims: The claims of the client key, or None if the keys come from the cluster secret.
        export_mac: The key that signs exported transactions, or None for a read-only key.
    """

    __slots__ = (
        "_client_root",
        "_cluster",
        "_curve_client_secret",
        "_curve_server_public",
        "_curve_server_secret",
        "_export_key",
        "_psk",
        "claims",
        "epoch_id",
        "export_mac",
        "handshake_mac",
    )

    def __init__(self, ikm: bytes, cluster: str, client_parts: _ClientKeyParts | None = None) -> None:
        salt = hashlib.sha256(b"coordlib 1\0" + cluster.encode()).digest()

        def derive(label: str) -> bytes:
            return hkdf(ikm, salt=salt, info=f"coordlib 1 {label}".encode(), size=32)

        self._cluster = cluster
        self.handshake_mac = MACKey(derive("handshake mac"))
        self._psk = bytearray(derive("handshake psk"))  # mutable, so that `wipe` can overwrite it
        if client_parts is None:
            self.epoch_id: bytes = derive("epoch id")[:EPOCH_ID_SIZE]
            self.claims: Claims | None = None
            self._client_root = derive("client keys")
            self._export_key = derive("export mac")
            self._curve_server_secret = derive("curve server")
            self._curve_client_secret = derive("curve client")
            self._curve_server_public: bytes | None = None  # `curve` computes it from the server's secret key
        else:
            # A client key can neither make other client keys nor listen, so the keys for those two purposes are empty.
            self.epoch_id = client_parts.epoch_id
            self.claims = Claims.unpack(client_parts.claims)
            self._client_root = b""
            self._export_key = client_parts.export_key
            self._curve_server_secret = b""
            self._curve_client_secret = client_parts.curve_client_secret
            self._curve_server_public = client_parts.curve_server_public
        self.export_mac = MACKey(self._export_key) if self._export_key else None

    @property
    def key_id(self) -> bytes:
        """The public identifier of these keys, which is sent in the handshake."""
        return self.epoch_id if self.claims is None else self.epoch_id + self.claims.pack()

    @property
    def curve(self) -> CurveKeys:
        """
        The transport's Curve25519 keys.

        They are computed on demand, because an in-process transport does not need them.
        """
        server_secret = self._curve_server_secret
        client_secret = self._curve_client_secret
        server_public = self._curve_server_public or public_key(server_secret)
        return CurveKeys(server_public, server_secret, public_key(client_secret), client_secret)

    @property
    def handshake_psk(self) -> bytes:
        return bytes(self._psk)

    def make_client_key(self, claims: Claims) -> str:
        """
        Create a client key with the given claims. This requires keys that come from the cluster secret.

        The format is as follows, where `|` joins bytes::

            client key    "coordkey1-" | base64url(body | the first 4 bytes of SHA-256(body))
            body          CBOR [cluster, seed, epoch id, claims, public "curve server", "curve client", "export mac"]
            seed          HMAC-SHA256("client keys", claims)
        """
        seed, client_parts = self._make_client_key_parts(claims)
        body = cbor.encode((self._cluster, seed, *client_parts))
        return CLIENT_KEY_PREFIX + _to_base64(body + _checksum(body))

    def of_client(self, claims: Claims) -> EpochKeys:
        """Derive the keys that a client holds if its client key has the given claims."""
        seed, client_parts = self._make_client_key_parts(claims)
        return EpochKeys(seed, self._cluster, client_parts)

    def _make_client_key_parts(self, claims: Claims) -> tuple[bytes, _ClientKeyParts]:
        """Return the seed and the other parts of the client key that has these claims."""
        if self.claims is not None:
            raise self.claims.denial("deriving keys", KeyRole.MEMBER)
        packed = claims.pack()
        export_key = self._export_key if claims.role >= KeyRole.CLIENT else b""
        seed = MACKey(self._client_root).mac(packed)
        server_public = public_key(self._curve_server_secret)
        return seed, _ClientKeyParts(self.epoch_id, packed, server_public, self._curve_client_secret, export_key)

    def wipe(self) -> None:
        """Discard the secret keys. See `ClusterKeys.wipe`."""
        self._psk[:] = bytes(len(self._psk))
        self.handshake_mac = MACKey(b"")
        self.export_mac = None
        self._client_root = b""
        self._export_key = b""
        self._curve_server_secret = b""
        self._curve_client_secret = b""

    def __repr__(self) -> str:
        return f"EpochKeys(epoch_id={self.epoch_id.hex()})"


class ClusterKeys:
    """
    The keys of one cluster, with one epoch for each configured secret, newest first.

    Outgoing handshakes try the newest epoch first. Incoming handshakes may use any epoch.

    To rotate the secret without stopping the cluster, give the nodes `[new, old]` one at a time, and then give them
    `[new]`. A node that still has only `[old]` refuses the new epoch, so a peer that connects to it falls back to the
    old epoch.
    """

    __slots__ = ("_is_wiped", "epochs")

    def __init__(self, epochs: Sequence[EpochKeys]) -> None:
        self.epochs: tuple[EpochKeys, ...] = tuple(epochs)
        self._is_wiped = False

    @classmethod
    def from_secrets(cls, secrets: Sequence[str | bytes], cluster_name: str, *, is_client: bool = False) -> ClusterKeys:
        """
        Derive a cluster's keys from its secrets. If `is_client` is true, client keys are accepted in place of secrets.

        Raises:
            ConfigError: The secrets are missing, too many, duplicated, or not produced by `generate_secret`, or a
                client key was given where it is not allowed. The message never contains a secret.
        """
        if isinstance(secrets, str | bytes):
            secrets = [secrets]
        if not 1 <= len(secrets) <= SECRETS_MAX:
            raise ConfigError(
                f"secret: give one, or up to {SECRETS_MAX} during a change of secret, not {len(secrets)}; "
                "`coordlib keys new` makes one"
            )
        epochs = [_read_keys(secret, cluster_name) for secret in secrets]
        # The role None stands for the cluster secret.
        roles = {None if epoch.claims is None else epoch.claims.role for epoch in epochs}
        if len(roles) > 1:
            raise ConfigError("secret: give only secrets, only client keys or only read-only keys, not a mixture")
        claims = epochs[0].claims
        if claims is not None and not is_client:
            raise ConfigError(
                f"secret: {claims.name!r} is a client key, but this needs the cluster secret. A client key works with "
                "COORDLIB_MODE=client, coordlib.connect(), and commands that are given the endpoints of the members"
            )
        if len({epoch.epoch_id for epoch in epochs}) != len(epochs):
            raise ConfigError("secret: the same secret is given twice; remove one of them")
        return cls(epochs)

    @property
    def read_only_claims(self) -> Claims | None:
        """The claims of the newest key if it is read-only, and otherwise None."""
        claims = self.epochs[0].claims
        return claims if claims is not None and claims.role is KeyRole.READ_ONLY else None

    @property
    def epoch_ids(self) -> tuple[bytes, ...]:
        return tuple(epoch.epoch_id for epoch in self.epochs)

    @property
    def curve(self) -> tuple[CurveKeys, ...]:
        """
        The transport's key pairs for each secret.

        Outgoing connections use the first set, and incoming ones may use any.
        """
        self.check_not_wiped()
        return tuple(epoch.curve for epoch in self.epochs)

    def index_of(self, epoch_id: bytes) -> int | None:
        """Return the index in `epochs` of the epoch with this id, or None if there is no such epoch."""
        self.check_not_wiped()
        for index, epoch in enumerate(self.epochs):
            if epoch.epoch_id == epoch_id:
                return index
        return None

    def wipe(self) -> None:
        """
        Discard the keys, so that a forked child cannot impersonate its parent. It is safe to call this more than once.

        This is best-effort: copies made by Python or OpenSSL remain until their memory is reused.
        """
        for epoch in self.epochs:
            epoch.wipe()
        self._is_wiped = True

    def check_not_wiped(self) -> None:
        """Raise `ForkedError` if `wipe` has discarded the keys."""
        if self._is_wiped:
            raise ForkedError(
                "this process was forked, and the keys belong to its parent: create a new cluster object "
                "with coordlib.connect(...)"
            )

    def __repr__(self) -> str:
        return f"ClusterKeys(epochs={[epoch_id.hex() for epoch_id in self.epoch_ids]})"


# -- the text forms of secrets and client keys


def _read_keys(secret: str | bytes, cluster: str) -> EpochKeys:
    """Parse a cluster secret or a client key, and derive its keys."""
    text = secret.decode(errors="replace") if isinstance(secret, bytes) else secret
    text = text.removeprefix("\ufeff").strip()  # a secret from a file may have a byte order mark and a newline
    if text != text.strip(_QUOTES):
        raise ConfigError("secret: is quoted. Remove the quotes, and keep the secret between them")
    if _SECRET_AMONG_TEXT.search(text):
        raise ConfigError(
            "secret: has other text before or after it, such as a name or a comment. Give only the secret itself, or "
            "several secrets as a list, which a variable separates with commas"
        )
    if text.startswith(CLIENT_KEY_PREFIX):
        return _read_client_key(_from_base64(text.removeprefix(CLIENT_KEY_PREFIX)), cluster)
    if not text.startswith(SECRET_PREFIX):
        raise ConfigError(
            "secret: only a secret made by `coordlib keys new` is accepted, because any other could be guessed"
        )
    material = _from_base64(text.removeprefix(SECRET_PREFIX))
    if len(material) != SECRET_SIZE:
        raise ConfigError(
            f"secret: begins with {SECRET_PREFIX!r} but is damaged: was it copied completely? `coordlib keys new` "
            "makes a new one"
        )
    return EpochKeys(material, cluster)


def _read_client_key(data: bytes, cluster: str) -> EpochKeys:
    """Return the keys of a client key, given its bytes after base64 decoding."""
    body = data[:-_CHECKSUM_SIZE]
    if not body or data[-_CHECKSUM_SIZE:] != _checksum(body):
        raise ConfigError(
            "secret: this client key is damaged: was it copied completely? `coordlib keys client` makes it again"
        )
    its_cluster, seed, *client_parts = cbor.decode(body)
    if its_cluster != cluster:
        raise ConfigError(f"secret: this client key is for the cluster {its_cluster!r}, not for {cluster!r}")
    return EpochKeys(seed, cluster, _ClientKeyParts(*client_parts))


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:_CHECKSUM_SIZE]


def _to_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _from_base64(text: str) -> bytes:
    """Decode base64url without padding. Return b"" if the text is damaged."""
    try:
        # urlsafe_b64decode skips unknown characters, so it could turn a damaged secret into a different valid one.
        return base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    except ValueError:
        return b""
