"""Messages between nodes, from Python objects to sealed frames.

Where to begin: `messages.py` lists the messages (Raft's own are in `raft/messages.py`). On its way to the
transport a message passes through these modules:

* `schema.py` encodes a batch of messages as CBOR, and decodes untrusted input strictly. `layout.py` derives
  the code for that from the declarations.
* `channel.py` authenticates the two ends of a connection and seals every batch. `keys.py` derives the keys
  from the cluster's secret, `cose.py` has the encryption formats.
* `faults.py` has the errors for bad input, and `quarantine.py` ignores a peer that keeps failing authentication.

docs/internals/formats.md describes the bytes.
"""
