"""
The keys that encrypt and authenticate what a cluster stores in etcd. Sans-I/O.

Values are sealed with random *data keys*. etcd has a copy of these for each secret of the members, sealed with that secret.
So a change of the secret rewrites one value, and members with the old and the new secret read the same log.

Disk: see docs/internals/formats-disk.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from coordlib import cbor
from coordlib.errors import StartError, StorageCorrupt
from coordlib.wire.cose import MACKey
from coordlib.wire.keys import ClusterKeys, hkdf

__all__ = ["DamagedValue", "Keyring", "damaged"]

FORMAT_VERSION: Final = 1
_SALT_SIZE: Final = 16
_NONCE: Final = bytes(12)  # each value has a key of its own


class DamagedValue(StorageCorrupt):
    """Another program has changed a key. A member that runs already waits until the value is back."""


def damaged(key: bytes) -> DamagedValue:
    return DamagedValue(
        f"the key {key.decode(errors='replace')!r} of this cluster in etcd is missing, or no member has written its value. "
        "Let no other program write under the cluster's prefix. Put the value back, or restore a backup"
    )


class Keyring:
    """
    Attributes:
        value: The keyring as etcd has it; b"" until it is read.
        cluster_uuid: It is stored with the data keys.
        secret_ids: Of this member's secrets.
    """

    def __init__(self, keys: ClusterKeys, random_bytes: Callable[[int], bytes]) -> None:
        self.value = self.cluster_uuid = b""
        self.secret_ids = keys.epoch_ids
        self.random_bytes = random_bytes
        self._secrets = {
            epoch.epoch_id: hkdf(epoch.handshake_psk, salt=b"", info=b"coordlib 1 etcd", size=32)
            for epoch in keys.epochs
        }
        self._copies: dict[bytes, bytes] = {}  # by the id of the secret
        self._data_keys: list[bytes] = []  # the newest one last

    def read(self, value: bytes) -> None:
        """
        Take the keyring that etcd has.

        Raises:
            StartError: This member has no secret for it, or is too old.
            DamagedValue: It is damaged.
        """
        if value == self.value:
            return
        if value[:1] != bytes([FORMAT_VERSION]):
            if self.value:
                raise damaged(b"cluster")
            raise StartError(
                "the data under this prefix in etcd is of a newer version of coordlib, or of another program. Upgrade this "
                "member, or use another prefix"
            )
        try:
            copies = dict(cbor.decode(value[1:]))
            id = next((id for id in self.secret_ids if id in copies), None)
            if id is None:
                raise StartError(
                    "the cluster under this prefix in etcd has another secret or another name. Give this member the same "
                    "as the others. To change the secret, start the members with [new, old] first"
                )
            self.cluster_uuid, self._data_keys = cbor.decode(_open(self._secrets[id], id, copies[id]))
        except (cbor.CBORError, InvalidTag, TypeError, ValueError):
            raise damaged(b"cluster") from None
        self.value, self._copies = value, copies

    def first(self, cluster_uuid: bytes) -> bytes:
        """The keyring of a new cluster."""
        return self._encode(cluster_uuid, [self.random_bytes(32)], {})

    def revised(self, secrets_of_members: Collection[Collection[bytes]]) -> bytes:
        """
        The keyring as it should be: each secret of this member opens it, and no secret that all members have given up.

        A new data key then hides all later values from that secret.
        """
        own = set(self.secret_ids)
        has_retired = not own.union(*secrets_of_members).issuperset(self._copies)
        if has_retired and all(own.intersection(ids) for ids in secrets_of_members):
            return self._encode(self.cluster_uuid, [*self._data_keys, self.random_bytes(32)], {})
        if own.issubset(self._copies):
            return self.value
        return self._encode(self.cluster_uuid, self._data_keys, self._copies)

    def _encode(self, cluster_uuid: bytes, data_keys: list[bytes], others: dict[bytes, bytes]) -> bytes:
        content = cbor.encode((cluster_uuid, data_keys))
        own = {id: self._seal(secret, id, content) for id, secret in self._secrets.items()}
        return bytes([FORMAT_VERSION]) + cbor.encode(others | own)

    def seal(self, key: bytes, data: bytes) -> bytes:
        """Make a value for this key of etcd. No two values are equal."""
        return len(self._data_keys).to_bytes(2) + self._seal(self._data_keys[-1], key, data)

    def open(self, key: bytes, value: bytes) -> bytes:
        """
        Raises:
            DamagedValue: No member has made this value for this key.
        """
        try:
            return _open(self._data_keys[int.from_bytes(value[:2]) - 1], key, value[2:])
        except (InvalidTag, IndexError):
            raise damaged(key) from None

    def is_authentic(self, key: bytes, value: bytes) -> bool:
        """Whether a member has made this value for this key."""
        try:
            self.open(key, value)
        except DamagedValue:
            return False
        return True

    def _seal(self, secret: bytes, place: bytes, data: bytes) -> bytes:
        salt = self.random_bytes(_SALT_SIZE)
        return salt + AESGCM(MACKey(secret).mac(salt)).encrypt(_NONCE, data, place)


def _open(secret: bytes, place: bytes, sealed: bytes) -> bytes:
    return AESGCM(MACKey(secret).mac(sealed[:_SALT_SIZE])).decrypt(_NONCE, sealed[_SALT_SIZE:], place)
