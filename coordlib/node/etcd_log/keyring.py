"""
The keys that encrypt and authenticate everything a cluster stores in etcd. This module performs no I/O.

To *seal* a value is to encrypt and authenticate it, and to *open* it is the reverse. Two kinds of key are involved:

* A *secret* is what the operator gives to each member. A member has several while the secret is being changed.
* A *data key* is a random key that seals the values in etcd. New values use the newest data key, and the older ones are
  kept for the values that they sealed.

The *keyring* is the value of the etcd key `cluster`. For each secret in use, it holds one copy of the data keys, sealed
with that secret. Changing the secret therefore rewrites just this one value, and members with the old and the new
secret can read the same log.

The storage format is described in docs/internals/formats-disk.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from coordlib import cbor
from coordlib.errors import StartError, StorageCorrupt
from coordlib.wire.cose import MACKey
from coordlib.wire.keys import ClusterKeys
from coordlib.wire.primitives import hkdf

__all__ = ["DamagedValue", "Keyring", "damaged"]

FORMAT_VERSION: Final = 1
_KEY_SIZE: Final = 32
_KEY_NUMBER_SIZE: Final = 2  # a sealed value begins with the number of its data key
_SALT_SIZE: Final = 16
_NONCE: Final = bytes(12)  # a fixed nonce is safe, because each value has its own AES key, derived from a salt


class DamagedValue(StorageCorrupt):
    """
    Raised when another program has modified or deleted one of the cluster's keys in etcd.

    A member that is already running waits for the value to be restored.
    """


def damaged(key: bytes) -> DamagedValue:
    """Return the error to raise if the value of the etcd key `key` is missing or is not authentic."""
    return DamagedValue(
        f"the key {key.decode(errors='replace')!r} of this cluster in etcd is missing, or no member has written its "
        "value. Let no other program write under the cluster's prefix. Put the value back, or restore a backup"
    )


class Keyring:
    """
    The data keys with which a member encrypts and authenticates the values that it stores in etcd.

    Attributes:
        value: The encoded keyring as stored in etcd, or b"" until it has been read.
        cluster_uuid: The cluster's id, which is stored together with the data keys.
        secret_ids: The ids of this member's secrets.
    """

    def __init__(self, keys: ClusterKeys, random_bytes: Callable[[int], bytes]) -> None:
        self.value = b""
        self.cluster_uuid = b""
        self.secret_ids = keys.epoch_ids
        self.random_bytes = random_bytes
        # By the id of each secret: the key that seals its copy of the data keys. `ClusterKeys` calls each secret an
        # epoch.
        self._secrets = {
            epoch.epoch_id: hkdf(epoch.handshake_psk, salt=b"", info=b"coordlib 1 etcd", size=_KEY_SIZE)
            for epoch in keys.epochs
        }
        self._copies: dict[bytes, bytes] = {}  # the sealed copies of the data keys, by the id of the secret
        self._data_keys: list[bytes] = []  # the newest one last

    def read(self, value: bytes) -> None:
        """
        Load the data keys from `value`, the encoded keyring that was read from etcd.

        Raises:
            StartError: None of this member's secrets opens the keyring, or it was written by a newer version.
            DamagedValue: The keyring is damaged.
        """
        if value == self.value:
            return
        if value[:1] != bytes([FORMAT_VERSION]):
            if self.value:  # this member could read the keyring before, so it has been overwritten
                raise damaged(b"cluster")
            raise StartError(
                "the data under this prefix in etcd is of a newer version of coordlib, or of another program. Upgrade "
                "this member, or use another prefix"
            )
        try:
            copies = dict(cbor.decode(value[1:]))
            secret_id = next((secret_id for secret_id in self.secret_ids if secret_id in copies), None)
            if secret_id is None:
                raise StartError(
                    "the cluster under this prefix in etcd has another secret or another name. Give this member the "
                    "same as the others. To change the secret, start the members with [new, old] first"
                )
            content = _open(self._secrets[secret_id], secret_id, copies[secret_id])
            self.cluster_uuid, self._data_keys = cbor.decode(content)
        except (cbor.CBORError, InvalidTag, TypeError, ValueError):
            raise damaged(b"cluster") from None
        self.value = value
        self._copies = copies

    def generate(self, cluster_uuid: bytes) -> bytes:
        """Return the encoded keyring for a new cluster, containing one random data key."""
        return self._encode(cluster_uuid, [self.random_bytes(_KEY_SIZE)], others={})

    def revised(self, secrets_of_members: Collection[Collection[bytes]]) -> bytes:
        """
        Return the encoded keyring, updated to reflect the secrets that the members currently use.

        `secrets_of_members` holds the secret ids of each member. Any of this member's secrets can decrypt the result.
        Once no member uses an old secret, the data keys encrypted with it are removed and a new data key is added, so
        that the old secret cannot decrypt later values.
        """
        own = set(self.secret_ids)
        in_use = own.union(*secrets_of_members)
        has_unused_secret = not in_use.issuperset(self._copies)
        # A keyring with a new data key has copies only for this member's secrets, because this member cannot seal
        # one for any other. So it may only be written if every member shares a secret with this one.
        if has_unused_secret and all(own.intersection(ids) for ids in secrets_of_members):
            return self._encode(self.cluster_uuid, [*self._data_keys, self.random_bytes(_KEY_SIZE)], others={})
        if own.issubset(self._copies):
            return self.value
        return self._encode(self.cluster_uuid, self._data_keys, others=self._copies)

    def _encode(self, cluster_uuid: bytes, data_keys: list[bytes], others: dict[bytes, bytes]) -> bytes:
        """Encode a keyring with a new copy for each of this member's secrets, in addition to the copies in `others`."""
        content = cbor.encode((cluster_uuid, data_keys))
        own = {secret_id: self._seal(secret, secret_id, content) for secret_id, secret in self._secrets.items()}
        return bytes([FORMAT_VERSION]) + cbor.encode(others | own)

    def seal(self, key: bytes, data: bytes) -> bytes:
        """
        Encrypt and authenticate `data` for storage under the etcd key `key`.

        The result is the number of the data key, a random salt and the ciphertext, so it differs on every call.
        """
        key_number = len(self._data_keys)  # the number of the newest data key, counting from 1
        return key_number.to_bytes(_KEY_NUMBER_SIZE) + self._seal(self._data_keys[-1], key, data)

    def open(self, key: bytes, value: bytes) -> bytes:
        """
        Verify and decrypt a `value` that was read from the etcd key `key`.

        Raises:
            DamagedValue: The value was not sealed by a member for this key.
        """
        try:
            key_number = int.from_bytes(value[:_KEY_NUMBER_SIZE])
            return _open(self._data_keys[key_number - 1], key, value[_KEY_NUMBER_SIZE:])
        except (InvalidTag, IndexError):
            raise damaged(key) from None

    def is_authentic(self, key: bytes, value: bytes) -> bool:
        """Return True if a member of this cluster encrypted `value` for storage under the etcd key `key`."""
        try:
            self.open(key, value)
        except DamagedValue:
            return False
        return True

    def _seal(self, base_key: bytes, context: bytes, data: bytes) -> bytes:
        """
        Encrypt `data` with an AES key that is derived from `base_key` and a random salt.

        The result opens only with the same `context`, which is the value's etcd key or a secret's id. A sealed value
        therefore cannot be moved elsewhere.
        """
        salt = self.random_bytes(_SALT_SIZE)
        return salt + AESGCM(MACKey(base_key).mac(salt)).encrypt(_NONCE, data, context)


def _open(base_key: bytes, context: bytes, sealed: bytes) -> bytes:
    return AESGCM(MACKey(base_key).mac(sealed[:_SALT_SIZE])).decrypt(_NONCE, sealed[_SALT_SIZE:], context)
