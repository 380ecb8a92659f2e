"""
The wire protocol, which turns messages between nodes into frames and back.

To *seal* a batch of messages is to encrypt and authenticate it, so that only the intended peer can read it, and any
change to it is detected. To *open* it is the reverse. A *session* is the pair of keys that one handshake yields, one
for each direction, except in `messages.py`, where it is a client's session. A *kid* is the id of a key. An *epoch* is
the set of keys that comes from one cluster secret. A node has several epochs while the secret is rotated.

Start reading at `messages.py`, which lists the messages (Raft's own are in `raft/messages.py`). On its way to the
transport, a message passes through these modules:

* `schema.py` encodes a batch of messages as CBOR, and strictly decodes untrusted input. `layout.py` derives the
  encoding from the message declarations.
* `channel.py` seals every batch, once the two ends have authenticated each other as `handshake.py` describes. `keys.py`
  derives the keys from the cluster secret with `primitives.py`, and `cose.py` implements the encryption formats.
* `faults.py` defines the errors for invalid input, and `quarantine.py` ignores peers that keep failing authentication.
* `transport.py` defines the interface of the transports, which carry the frames.

The byte formats are described in docs/internals/formats.md.
"""
