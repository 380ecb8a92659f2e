"""
The cryptographic primitives from which keys are made: HKDF and X25519.

`cryptography` is imported lazily, because a program that imports coordlib without starting a cluster does not need it.
"""

from __future__ import annotations

import hmac

from coordlib.wire.cose import aes_gcm

__all__ = ["hkdf", "load_cryptography", "public_key", "shared_secret"]


def hkdf(ikm: bytes, *, salt: bytes, info: bytes, size: int) -> bytes:
    """Derive `size` bytes of key material with HKDF-SHA256 (RFC 5869)."""
    # The HKDF class in `cryptography` would load 25 modules just to make two HMAC calls.
    key = hmac.digest(salt, ikm, "sha256")
    output = b""
    block = b""
    while len(output) < size:
        block_number = len(output) // 32 + 1
        block = hmac.digest(key, block + info + bytes([block_number]), "sha256")
        output += block
    return output[:size]


def public_key(private: bytes) -> bytes:
    """Return the 32-byte X25519 public key for a 32-byte private key."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def shared_secret(private: bytes, peer_public: bytes) -> bytes:
    """
    Compute the X25519 shared secret (RFC 7748) from our private key and the peer's public key.

    Raises:
        ValueError: `peer_public` is a low-order point, which an honest peer never sends.
    """
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

    return X25519PrivateKey.from_private_bytes(private).exchange(X25519PublicKey.from_public_bytes(peer_public))


def load_cryptography() -> None:
    """
    Import the parts of `cryptography` that connections need.

    Call this before starting a thread that needs them, because a fork in the middle of an import would leave the child
    with a partially initialised module.
    """
    aes_gcm(bytes(32))
    public_key(bytes(32))
