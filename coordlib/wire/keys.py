"""Key derivation: from the cluster's secret to every key that is used.

The secret authenticates *the cluster*: any holder of it can pose as any node. It is always random: anybody who has
recorded one handshake can try out secrets, and would soon find one that a person has thought up.

Wire: this is how keys follow from a secret. A changed label or parameter separates old nodes from new ones::

    secret        "coord1-" base64url(ikm), ikm = 32 random bytes
    every key     HKDF-SHA256(ikm, salt = SHA-256("coordlib 1" | 0 | cluster),
                              info = "coordlib 1 " label, 32 bytes)
    labels        "curve server", "curve client"     X25519 private keys
                  "handshake mac"                    Mac0 key of HELLO and WELCOME
                  "handshake psk"                    enters every session's keys
                  "export mac"                       MAC key of exported transactions and their votes
                  "epoch id"                         first 4 bytes; public, names the secret

`cryptography` is imported where it is used: a program that imports coordlib without a cluster does not need it.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from coordlib.errors import ConfigError, ForkedError
from coordlib.wire.cose import MACKey, aes_gcm

__all__ = [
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
    return SECRET_PREFIX + base64.urlsafe_b64encode(random_bytes(SECRET_SIZE)).rstrip(b"=").decode()


class CurveKeys(NamedTuple):
    """Two raw Curve25519 key pairs, in the order of the transport's settings."""

    server_public: bytes
    server_secret: bytes
    client_public: bytes
    client_secret: bytes

    def __repr__(self) -> str:
        return (
            f"CurveKeys(server_public={self.server_public.hex()}, client_public={self.client_public.hex()})"
        )


class EpochKeys:
    """All keys that follow from one secret. An *epoch* is the time during which this secret is in use."""

    __slots__ = ("_curve_secrets", "_psk", "epoch_id", "export_mac", "handshake_mac")

    def __init__(self, ikm: bytes, cluster: str) -> None:
        salt = hashlib.sha256(b"coordlib 1\0" + cluster.encode()).digest()

        def derive(label: str) -> bytes:
            return hkdf(ikm, salt=salt, info=f"coordlib 1 {label}".encode(), size=32)

        self.epoch_id: bytes = derive("epoch id")[:4]
        self.handshake_mac = MACKey(derive("handshake mac"))
        self.export_mac = MACKey(derive("export mac"))
        self._psk = bytearray(derive("handshake psk"))
        self._curve_secrets = derive("curve server"), derive("curve client")

    @property
    def curve(self) -> CurveKeys:
        """The transport's keys. They are derived on demand, because a transport within one process needs none."""
        server, client = self._curve_secrets
        return CurveKeys(public_key(server), server, public_key(client), client)

    @property
    def handshake_psk(self) -> bytes:
        return bytes(self._psk)

    def wipe(self) -> None:
        self._psk[:] = bytes(len(self._psk))
        self.handshake_mac = self.export_mac = MACKey(b"")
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
    def from_secrets(cls, secrets: Sequence[str | bytes], cluster_name: str) -> ClusterKeys:
        """
        Derive all keys.

        Raises:
            ConfigError: There is no secret, there are too many or the same twice, or `generate_secret` has not made it.
                The message never contains the secret.
        """
        if isinstance(secrets, str | bytes):
            secrets = [secrets]
        if not 1 <= len(secrets) <= SECRETS_MAX:
            raise ConfigError(
                f"secret: give one, or up to {SECRETS_MAX} during a change of secret, not {len(secrets)}; "
                "`coordlib keys new` makes one"
            )
        epochs = [EpochKeys(_key_material(secret), cluster_name) for secret in secrets]
        if len({epoch.epoch_id for epoch in epochs}) != len(epochs):
            raise ConfigError("secret: the same secret is given twice; remove one of them")
        return cls(epochs)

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


def _key_material(secret: str | bytes) -> bytes:
    try:
        text = secret.decode() if isinstance(secret, bytes) else secret
        raw = text.strip().encode()  # a secret read from a file ends in a newline
    except UnicodeError:
        raw = b""
    if not raw.startswith(SECRET_PREFIX.encode()):
        raise ConfigError(
            "secret: only a secret made by `coordlib keys new` is accepted, because any other could be guessed"
        )
    try:
        # Not urlsafe_b64decode: it skips unknown characters, so a damaged secret would become another valid one.
        encoded = raw[len(SECRET_PREFIX) :].translate(bytes.maketrans(b"-_", b"+/"))
        material = base64.b64decode(encoded + b"=" * (-len(encoded) % 4), validate=True)
    except binascii.Error:
        material = b""
    if len(material) != SECRET_SIZE:
        raise ConfigError(
            f"secret: begins with {SECRET_PREFIX!r} but is damaged: was it copied completely? `coordlib keys new` makes "
            "a new one"
        )
    return material
