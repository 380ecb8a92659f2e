"""Transports carry frames of bytes between nodes.

Where to begin: `base.py` holds the contract, `FrameTransport`, and its settings and events. `registry.py` finds a
transport by its name. The implementations are packages of their own, in `transports/`: `coordlib_zmq` for networks,
`coordlib_memory` for clusters in one process. `coordlib.testing.suites.transport` tests any implementation.
"""
