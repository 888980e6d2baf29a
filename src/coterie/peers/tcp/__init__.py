"""The `Wire` port between machines: msgpack frames over TCP, Unix sockets and TLS.

A channel keeps a connection to one listener and multiplexes its calls and streams over it. A frame is a
length followed by an array of messages. Peers authenticate each other with mutual TLS or, on local
connections and behind a service mesh, by proving that they know the cluster key.

Calls are small and frequent, so the code avoids per-call overhead. The messages of one event loop iteration
share a frame, all deadlines on a connection share one timer, and a handler runs immediately instead of
waiting for a new task to be scheduled.

Read `wire.py` first, then `connection.py` for what both ends share. `channel.py` is the client and
`listener.py` is the server.
"""

from .config import WireConfig
from .wire import TcpWire

__all__ = ["TcpWire", "WireConfig"]
