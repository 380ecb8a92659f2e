"""Key derivation: from the cluster's secret to every key that is used, including client keys.

The secret authenticates *the cluster*: any holder of it can pose as any node. It is always random: anybody who has
recorded one handshake can try out secrets, and would soon find one that a person has thought up.

A *client key* has less power. Its handshake keys are derived from the secret and from its claims: a name, a role and an expiry
date. The holder states the claims in its HELLO, and the member derives the same keys again. So members store nothing, and a
holder that changes its claims no longer has the matching keys.

Wire: this is how keys follow from a secret. A changed label or parameter separates old nodes from new ones::

    secret        "coord1-" base64url(ikm), ikm = 32 random bytes
    every key     HKDF-SHA256(ikm, salt = SHA-256("coordlib 1" | 0 | cluster),
                              info = "coordlib 1 " label, 32 bytes)
    labels        "curve server", "curve client"     X25519 private keys
                  "handshake mac"                    Mac0 key of HELLO and WELCOME
                  "handshake psk"                    enters every session's keys
                  "export mac"                       MAC key of exported transactions and their votes
                  "epoch id"                         first 4 bytes; public, names the secret
                  "client keys"                      the root of all client keys

    claims        role:1 | expiry in ms since 1970:8 (0: never) | name in ASCII
    client key    "coordkey1-" base64url(body | the first 4 bytes of SHA-256(body))
    body          CBOR [cluster, seed, epoch id, claims, public "curve server", "curve client", "export mac"]
                  seed = HMAC-SHA256("client keys", claims). It replaces ikm for "handshake mac" and "handshake psk".
                  A read-only key has an empty "export mac".

`cryptography` is imported where it is used: a program that imports coordlib without a cluster does not need it.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.errors import ConfigError, ForkedError, PermissionDenied
from coordlib.machine.commands import KeyRole
from coordlib.wire.cose import MACKey, aes_gcm
from coordlib.wire.faults import MalformedFrame

__all__ = [
    "EPOCH_ID_SIZE",
    "Claims",
    "ClusterKeys",
    "CurveKeys",
    "EpochKeys",
    "generate_secret",
    "hkdf",
    "load_cryptography",
    "public_key",
    "shared_secret",
]

SECRET_PREFIX: Final = "coord1-"
SECRET_SIZE: Final = 32
SECRETS_MAX: Final = 8
CLIENT_KEY_PREFIX: Final = "coordkey1-"
EPOCH_ID_SIZE: Final = 4

_CHECKSUM_SIZE: Final = 4
_CLAIMS: Final = re.compile(rb"([\x01\x02])(.{8})([\w.-]{1,63})", re.DOTALL)


def hkdf(ikm: bytes, *, salt: bytes, info: bytes, size: int) -> bytes:
    """HKDF-SHA256 (RFC 5869)."""
    # Not HKDF of `cryptography`: it loads 25 modules for two calls of HMAC.
    key = hmac.digest(salt, ikm, "sha256")
    okm = block = b""
    while len(okm) < size:
        block = hmac.digest(key, block + info + bytes((len(okm) // 32 + 1,)), "sha256")
        okm += block
    return okm[:size]


def public_key(private: bytes) -> bytes:
    """Return the X25519 public key that belongs to a private one. Both have 32 bytes."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def shared_secret(private: bytes, peer_public: bytes) -> bytes:
    """
    X25519 key agreement (RFC 7748).

    Raises:
        ValueError: `peer_public` is a point of low order, which no honest peer sends.
    """
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

    return X25519PrivateKey.from_private_bytes(private).exchange(
        X25519PublicKey.from_public_bytes(peer_public)
    )


def load_cryptography() -> None:
    """
    Import all of `cryptography` that connections need.

    To be called before a thread needs it: a fork in the middle of an import leaves the child with half a module, for ever.
    """
    aes_gcm(bytes(32))
    public_key(bytes(32))


def generate_secret(random_bytes: Callable[[int], bytes]) -> str:
    """Return a new cluster secret. `random_bytes` is os.urandom, or repeatable in tests."""
    return SECRET_PREFIX + _to_base64(random_bytes(SECRET_SIZE))


class Claims(NamedTuple):
    """What a client key says about its holder. `expires_ms` is a date in ms since 1970, or 0 if the key never expires."""

    name: str
    role: KeyRole
    expires_ms: int = 0

    def pack(self) -> bytes:
        return bytes((self.role,)) + self.expires_ms.to_bytes(8) + self.name.encode()

    @classmethod
    def unpack(cls, data: bytes) -> Claims:
        """Decode claims. Raises MalformedFrame if no client key can have them."""
        match = _CLAIMS.fullmatch(data)
        if match is None:
            raise MalformedFrame("the claims of a client key are invalid")
        return cls(match[3].decode(), KeyRole(ord(match[1])), int.from_bytes(match[2]))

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
    """Two raw Curve25519 key pairs, in the order of the transport's settings. A client key has no `server_secret`."""

    server_public: bytes
    server_secret: bytes
    client_public: bytes
    client_secret: bytes

    def __repr__(self) -> str:
        return (
            f"CurveKeys(server_public={self.server_public.hex()}, client_public={self.client_public.hex()})"
        )


class _Delegated(NamedTuple):
    """The parts of a client key that do not follow from its seed."""

    epoch_id: bytes
    claims: bytes
    curve_server_public: bytes
    curve_client_secret: bytes
    export_key: bytes


class EpochKeys:
    """
    All keys that follow from one secret, or from one client key. An *epoch* is the time during which a secret is in use.

    Attributes:
        claims: Those of the client key, or None for the secret itself.
        export_mac: None for a read-only key.
    """

    __slots__ = (
        "_client_root",
        "_cluster",
        "_curve_secrets",
        "_curve_server_public",
        "_export_key",
        "_psk",
        "claims",
        "epoch_id",
        "export_mac",
        "handshake_mac",
    )

    def __init__(self, ikm: bytes, cluster: str, delegated: _Delegated | None = None) -> None:
        salt = hashlib.sha256(b"coordlib 1\0" + cluster.encode()).digest()

        def derive(label: str) -> bytes:
            return hkdf(ikm, salt=salt, info=f"coordlib 1 {label}".encode(), size=32)

        self._cluster = cluster
        self.handshake_mac = MACKey(derive("handshake mac"))
        self._psk = bytearray(derive("handshake psk"))
        if delegated is None:
            self.epoch_id: bytes = derive("epoch id")[:EPOCH_ID_SIZE]
            self.claims: Claims | None = None
            self._client_root, self._export_key = derive("client keys"), derive("export mac")
            self._curve_secrets = derive("curve server"), derive("curve client")
            self._curve_server_public = b""
        else:
            self.epoch_id, self.claims = delegated.epoch_id, Claims.unpack(delegated.claims)
            self._client_root, self._export_key = b"", delegated.export_key
            self._curve_secrets = b"", delegated.curve_client_secret
            self._curve_server_public = delegated.curve_server_public
        self.export_mac = MACKey(self._export_key) if self._export_key else None

    @property
    def key_id(self) -> bytes:
        """The public name of these keys in a handshake."""
        return self.epoch_id if self.claims is None else self.epoch_id + self.claims.pack()

    @property
    def curve(self) -> CurveKeys:
        """The transport's keys. They are derived on demand, because a transport within one process needs none."""
        server, client = self._curve_secrets
        return CurveKeys(self._curve_server_public or public_key(server), server, public_key(client), client)

    @property
    def handshake_psk(self) -> bytes:
        return bytes(self._psk)

    def make_client_key(self, claims: Claims) -> str:
        """Return the client key with these claims. Only the secret can derive one."""
        seed, delegated = self._delegate(claims)
        body = cbor.encode((self._cluster, seed, *delegated))
        return CLIENT_KEY_PREFIX + _to_base64(body + _checksum(body))

    def of_client(self, claims: Claims) -> EpochKeys:
        """Return the keys that the holder of the client key with these claims has."""
        seed, delegated = self._delegate(claims)
        return EpochKeys(seed, self._cluster, delegated)

    def _delegate(self, claims: Claims) -> tuple[bytes, _Delegated]:
        if self.claims is not None:
            raise self.claims.denial("deriving keys", KeyRole.MEMBER)
        (server, client), packed = self._curve_secrets, claims.pack()
        export_key = self._export_key if claims.role >= KeyRole.CLIENT else b""
        seed = MACKey(self._client_root).mac(packed)
        return seed, _Delegated(self.epoch_id, packed, public_key(server), client, export_key)

    def wipe(self) -> None:
        self._psk[:] = bytes(len(self._psk))
        self.handshake_mac, self.export_mac = MACKey(b""), None
        self._client_root = self._export_key = b""
        self._curve_secrets = b"", b""

    def __repr__(self) -> str:
        return f"EpochKeys(epoch_id={self.epoch_id.hex()})"


class ClusterKeys:
    """
    The keys of one cluster, newest epoch first. Handshakes begin with the first epoch; all epochs are accepted.

    To change the secret without stopping the cluster, give every node `[new, old]`, one after the other, and
    then every node `[new]`. A node that still has only `[old]` refuses the new epoch; a peer that connects to
    it then uses the old one.
    """

    __slots__ = ("_is_wiped", "epochs")

    def __init__(self, epochs: Sequence[EpochKeys]) -> None:
        self.epochs: tuple[EpochKeys, ...] = tuple(epochs)
        self._is_wiped = False

    @classmethod
    def from_secrets(
        cls, secrets: Sequence[str | bytes], cluster_name: str, *, is_client: bool = False
    ) -> ClusterKeys:
        """
        Derive all keys. With `is_client`, client keys are accepted in place of the secrets.

        Raises:
            ConfigError: There is no secret, there are too many or the same twice, or `generate_secret` has not made it.
                Or a client key is not accepted here. The message never contains the secret.
        """
        if isinstance(secrets, str | bytes):
            secrets = [secrets]
        if not 1 <= len(secrets) <= SECRETS_MAX:
            raise ConfigError(
                f"secret: give one, or up to {SECRETS_MAX} during a change of secret, not {len(secrets)}; "
                "`coordlib keys new` makes one"
            )
        epochs = [_read_keys(secret, cluster_name) for secret in secrets]
        if len({epoch.claims and epoch.claims.role for epoch in epochs}) > 1:
            raise ConfigError(
                "secret: give only secrets, only client keys or only read-only keys, not a mixture"
            )
        if (claims := epochs[0].claims) is not None and not is_client:
            raise ConfigError(
                f"secret: {claims.name!r} is a client key, but this needs the cluster secret. A client key works with "
                "coordlib.connect() and with commands that are given the endpoints of the members"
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
        """The transport's keys: it connects with the first pairs and accepts all."""
        self._ensure_usable()
        return tuple(epoch.curve for epoch in self.epochs)

    def index_of(self, epoch_id: bytes) -> int | None:
        """Return the place of this epoch in `epochs`, or None if it is unknown."""
        self._ensure_usable()
        for index, epoch in enumerate(self.epochs):
            if epoch.epoch_id == epoch_id:
                return index
        return None

    def wipe(self) -> None:
        """
        Forget the keys. A forked child calls this, so that it cannot act as its parent. Idempotent.

        Best effort: copies made by Python or OpenSSL stay in memory until it is reused.
        """
        for epoch in self.epochs:
            epoch.wipe()
        self._is_wiped = True

    def _ensure_usable(self) -> None:
        if self._is_wiped:
            raise ForkedError(
                "this process was forked, and the keys belong to its parent: make a new handle with coordlib.connect(...)"
            )

    def __repr__(self) -> str:
        return f"ClusterKeys(epochs={[epoch_id.hex() for epoch_id in self.epoch_ids]})"


def _read_keys(secret: str | bytes, cluster: str) -> EpochKeys:
    """Return the keys that follow from a secret or a client key."""
    text = secret.decode(errors="replace") if isinstance(secret, bytes) else secret
    text = text.strip()  # a secret read from a file ends in a newline
    if text.startswith(CLIENT_KEY_PREFIX):
        return _read_client_key(_from_base64(text.removeprefix(CLIENT_KEY_PREFIX)), cluster)
    if not text.startswith(SECRET_PREFIX):
        raise ConfigError(
            "secret: only a secret made by `coordlib keys new` is accepted, because any other could be guessed"
        )
    material = _from_base64(text.removeprefix(SECRET_PREFIX))
    if len(material) != SECRET_SIZE:
        raise ConfigError(
            f"secret: begins with {SECRET_PREFIX!r} but is damaged: was it copied completely? `coordlib keys new` makes "
            "a new one"
        )
    return EpochKeys(material, cluster)


def _read_client_key(data: bytes, cluster: str) -> EpochKeys:
    body = data[:-_CHECKSUM_SIZE]
    if not body or data[-_CHECKSUM_SIZE:] != _checksum(body):
        raise ConfigError(
            "secret: this client key is damaged: was it copied completely? `coordlib keys client` makes it again"
        )
    its_cluster, seed, *delegated = cbor.decode(body)
    if its_cluster != cluster:
        raise ConfigError(f"secret: this client key is for the cluster {its_cluster!r}, not for {cluster!r}")
    return EpochKeys(seed, cluster, _Delegated(*delegated))


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:_CHECKSUM_SIZE]


def _to_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _from_base64(text: str) -> bytes:
    """Decode base64url without padding. Return b"" if the text is damaged."""
    try:
        # Not urlsafe_b64decode: it skips unknown characters, so a damaged secret would become another valid one.
        return base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    except ValueError:
        return b""
