"""A simulated network underneath asyncio's own transports.

Start with `fabric`, which connects the hosts and applies partitions, and `links`, which decides latency and
loss. `stack`, `tcp` and `udp` play the part of each host's kernel. `sockets` and `loop` are the interfaces
that application code uses. So a write goes from a socket to its `TcpEndpoint`, which asks the link for the
arrival time and sets a timer that delivers the bytes to the peer. `dial` is the TCP handshake, and `names` is
DNS. Blocking sockets work because a thread that waits for one gives up its turn.
"""
