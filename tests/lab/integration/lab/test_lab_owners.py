"""A proxy knows who has made a connection. One that it takes for a stranger's would escape a partition."""

import os
import socket
import sys
from contextlib import ExitStack

import pytest
from lab.servers.process_tree import owner_of

pytestmark = pytest.mark.ci


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells who has a socket")
def test_closed_connections_from_the_same_port_do_not_hide_the_owner() -> None:
    local = ("127.0.0.1", 0)
    for _ in range(12):
        with ExitStack() as stack:
            server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            client = stack.enter_context(socket.socket())
            client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            client.bind(local)
            client.connect(server.getsockname())
            stack.enter_context(server.accept()[0])
            local = client.getsockname()
            assert owner_of(local, {"me": os.getpid()}) == "me"
            client.close()  # Who closes first lingers.
