"""
The ZeroMQ transport with CURVE encryption. It uses one DEALER per outgoing connection, and one ROUTER for all peers.

Start reading at `transport.py`, which contains the event loop. `listen.py` binds addresses, `zap.py` admits client
keys, `monitor.py` reads libzmq's connection events, and `raw.py` operates directly on the TCP connections where libzmq
has no suitable option. None of these modules decodes frames.
"""

from coordlib_zmq.transport import ZmqTransport

__all__ = ["ZmqTransport"]
