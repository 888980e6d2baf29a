"""Ports for programs that cannot be told to take any free one."""

import random
import socket
from contextlib import ExitStack, suppress


def free_ports(count: int = 1) -> int:
    """Return the first of `count` neighbouring ports on loopback that are free.

    They lie below the range from which the system serves connections and `bind` to port 0. A port from that
    range may be taken at any moment, and so may its neighbours.
    """
    for first in random.SystemRandom().sample(range(10_000, 20_000, 10), 100):
        with ExitStack() as stack, suppress(OSError):
            for port in range(first, first + count):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
            return first
    raise AssertionError(f"no {count} neighbouring ports are free")
