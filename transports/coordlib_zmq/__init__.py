"""
The transport for real networks, which uses ZeroMQ with its CURVE encryption.

Each outgoing connection has a DEALER socket, and one ROUTER socket accepts all incoming connections.

Start reading at `transport.py`, which contains the event loop. `sources.py` holds the state of its sockets, and
`incoming.py` tracks the listeners and the connections that they accept.

`listen.py` binds addresses, `zap.py` admits client keys, `monitor.py` reads libzmq's connection events, and `raw.py`
operates directly on the TCP connections where libzmq has no suitable option. `connection_limits.py` and `backlog.py`
choose the connections to close, `names.py` resolves host names, `options.py` configures the sockets, and `counters.py`
lists what is counted. None of these modules decodes frames.
"""

from coordlib_zmq.transport import ZmqTransport

__all__ = ["ZmqTransport"]
