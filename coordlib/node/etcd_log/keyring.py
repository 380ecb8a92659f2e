"""
The keys that encrypt and authenticate everything a cluster stores in etcd. This module performs no I/O.

An *etcd key* is only the name under which a value is stored. Two kinds of cryptographic key are involved:

* A *secret* is what the operator gives to each member. A member has several while the secret is being changed.
* A *data key* is a random key that seals the values in etcd. New values use the newest data key, and the older ones are
  kept for the values that they sealed.

The *keyring* is the value of the etcd key `cluster`. For each secret in use, it holds one copy of the data keys, sealed
with that secret. Changing the secret therefore rewrites just this one value, and members with the old and the new
secret can read the same log.

The storage format is described in docs/internals/formats-disk.md.

Because old data keys stay valid, an attacker with a former secret, an old copy of `cluster` and write access to etcd
can still forge values. The names of members, and the sizes and times of writes, are not hidden.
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
        # The key that is derived from each of this member's secrets, by id. `ClusterKeys` calls a secret an epoch.
        self._keys_of_secrets = {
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
            content = _open(self._keys_of_secrets[secret_id], secret_id, copies[secret_id])
            self.cluster_uuid, self._data_keys = cbor.decode(content)
        except cbor.CBORError, InvalidTag, TypeError, ValueError:
            raise damaged(b"cluster") from None
        self.value = value
        self._copies = copies

    def generate(self, cluster_uuid: bytes) -> bytes:
        """Return the encoded keyring for a new cluster, containing one random data key."""
        return self._encode(cluster_uuid, [self.random_bytes(_KEY_SIZE)], kept_copies={})

    def revised(self, secrets_of_members: Collection[Collection[bytes]]) -> bytes:
        """
        Return the encoded keyring, updated to reflect the secrets that the members currently use.

        Once no member uses an old secret, its copy is removed and a new data key is added, so that the old secret
        cannot open later values. In any case, the result has a copy for each of this member's secrets.

        Args:
            secrets_of_members: For each member, the ids of its secrets.
        """
        own_ids = set(self.secret_ids)
        ids_in_use = own_ids.union(*secrets_of_members)
        has_unused_copy = not ids_in_use.issuperset(self._copies)
        # A new data key replaces all the copies, and this member can only seal new ones with its own secrets. A member
        # that shares no secret with it would be locked out, so in that case the unused copy stays for now.
        if has_unused_copy and all(own_ids.intersection(member_ids) for member_ids in secrets_of_members):
            data_keys = [*self._data_keys, self.random_bytes(_KEY_SIZE)]
            return self._encode(self.cluster_uuid, data_keys, kept_copies={})
        has_all_own_copies = own_ids.issubset(self._copies)
        if has_all_own_copies:
            return self.value
        return self._encode(self.cluster_uuid, self._data_keys, kept_copies=self._copies)

    def _encode(self, cluster_uuid: bytes, data_keys: list[bytes], kept_copies: dict[bytes, bytes]) -> bytes:
        """Encode a keyring with `kept_copies`, and a new copy for each of this member's secrets."""
        content = cbor.encode((cluster_uuid, data_keys))
        own_copies = {
            secret_id: self._seal(base_key, secret_id, content) for secret_id, base_key in self._keys_of_secrets.items()
        }
        return bytes([FORMAT_VERSION]) + cbor.encode(kept_copies | own_copies)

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
        except InvalidTag, IndexError:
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
        aes_key = MACKey(base_key).mac(salt)
        return salt + AESGCM(aes_key).encrypt(_NONCE, data, context)


def _open(base_key: bytes, context: bytes, sealed: bytes) -> bytes:
    """Reverse `Keyring._seal`. Raise `InvalidTag` if the key or the context is wrong, or `sealed` was modified."""
    salt = sealed[:_SALT_SIZE]
    aes_key = MACKey(base_key).mac(salt)
    return AESGCM(aes_key).decrypt(_NONCE, sealed[_SALT_SIZE:], context)
