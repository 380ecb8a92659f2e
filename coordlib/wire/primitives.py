"""The cryptographic primitives from which keys are made: HKDF and X25519."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

__all__ = ["hkdf", "public_key", "shared_secret"]


def hkdf(ikm: bytes, *, salt: bytes, info: bytes, size: int) -> bytes:
    """Derive `size` bytes of key material with HKDF-SHA256 (RFC 5869)."""
    return HKDF(SHA256(), size, salt, info).derive(ikm)


def public_key(private: bytes) -> bytes:
    """Return the 32-byte X25519 public key for a 32-byte private key."""
    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def shared_secret(private: bytes, peer_public: bytes) -> bytes:
    """
    Compute the X25519 shared secret (RFC 7748) from our private key and the peer's public key.

    Raises:
        ValueError: `peer_public` is a low-order point, which an honest peer never sends.
    """
    return X25519PrivateKey.from_private_bytes(private).exchange(X25519PublicKey.from_public_bytes(peer_public))


# Trigger the lazy initialisation of `cryptography` now, so that a fork cannot interrupt it later (see `system.fork`).
public_key(hkdf(b"", salt=b"", info=b"", size=32))
