"""A simulated network underneath asyncio's own transports.

Start with `fabric`, which connects the hosts and applies partitions, and `links`, which decides latency and
loss. `stack`, `tcp` and `udp` play the part of each host's kernel. `sockets` and `loop` are the interfaces
that application code uses.
"""
