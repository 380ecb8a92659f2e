"""
Transports, which carry frames of bytes between nodes.

`base.py` defines the `FrameTransport` interface with its settings and events, and `registry.py` looks up a transport by
name. The implementations are separate packages in `transports/`: `coordlib_zmq` for real networks, and
`coordlib_memory` for clusters within one process. `coordlib.testing.suites.transport` can test any implementation.
"""
