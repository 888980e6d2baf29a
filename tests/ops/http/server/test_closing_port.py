"""A port that is about to close begins no connection that it would have to reset."""

import socket
import sys

import pytest
from requirements import not_tested

from coterie._ops.http.server import _ignore_new_connections

pytestmark = pytest.mark.nightly


@pytest.mark.skipif(sys.platform != "linux", reason="socket filters need Linux")
def test_a_late_client_is_refused_and_an_early_one_is_served() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as port,
        socket.create_connection(port.getsockname()) as early,
        socket.socket() as late,
    ):
        try:
            _ignore_new_connections(port)
        except PermissionError:
            not_tested("this kernel lets only root filter a TCP socket")
        late.setblocking(False)
        late.connect_ex(port.getsockname())
        early.sendall(b"x")
        with port.accept()[0] as accepted:
            assert accepted.recv(1) == b"x"
        port.close()
        late.setblocking(True)
        with pytest.raises(ConnectionRefusedError):  # Without the filter: ConnectionResetError.
            late.recv(1)
