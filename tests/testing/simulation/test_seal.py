"""Nothing in a simulation reaches a real server, and an attempt is reported with its line."""

import contextlib
import ctypes
import importlib
import io
import json
import os
import platform
import socket
import sqlite3
import struct
import subprocess
import sys
import uuid
from collections.abc import Callable, Generator
from pathlib import Path

import psycopg
import psycopg2
import pytest

from coterie.testing.simulation import Refused, Result, UniverseRequest, Verdict, World, run
from coterie.testing.simulation.host.patches import outside
from coterie.testing.simulation.host.seal import connect_own
from coterie.testing.simulation.universes.forks import run_forked, run_sealed

pytestmark = [pytest.mark.ci, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the seal")]

LIBC = ctypes.CDLL(None)
PROGRAM = """
import contextlib, os
import psycopg
from coterie import App
from coterie.testing import Simulation

app = App("orders")
simulation = Simulation(app)
if os.environ["WHEN"] == "import":
    with contextlib.suppress(Exception):
        psycopg.connect(os.environ["DATABASE_URL"], connect_timeout=2)

@simulation.workload
async def customer():
    pass
"""


@pytest.fixture
def server() -> Generator[tuple[str, int]]:
    """The address of a real server, which nobody may reach."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening.getsockname()
        listening.setblocking(False)
        with pytest.raises(BlockingIOError):
            listening.accept()


def attempt(function: Callable[[], object]) -> Callable[[World], object]:
    """Return a scenario in which a host calls `function` and ignores its errors."""

    async def program() -> None:
        with contextlib.suppress(Exception):
            function()

    async def scenario(world: World) -> None:
        await world.start("a", program)

    return scenario


def forked(function: Callable[[], object]) -> Result:
    return run_forked(attempt(function), UniverseRequest(seed=0))  # type: ignore[arg-type]


def assert_refused(result: Result, what: str) -> None:
    assert result.verdict is Verdict.CRASHED
    assert what in result.message
    assert f"cannot be simulated, at {__file__}:" in result.message


def address(port: int) -> bytes:
    return struct.pack("H", socket.AF_INET) + struct.pack("!H4B8x", port, 127, 0, 0, 1)


def test_an_unknown_driver_is_stopped_and_reported_although_it_hides_the_error(
    server: tuple[str, int],
) -> None:
    result = forked(lambda: LIBC.connect(LIBC.socket(socket.AF_INET, 1, 0), address(server[1]), 16))
    assert_refused(result, f"a connection to 127.0.0.1:{server[1]}")


@pytest.mark.nightly
def test_a_driver_that_uses_unix_sockets_datagrams_or_dns_is_stopped_too() -> None:
    unix = struct.pack("H", socket.AF_UNIX) + b"/run/mysqld/mysqld.sock"
    assert_refused(forked(lambda: LIBC.connect(LIBC.socket(1, 1, 0), unix, len(unix))), "mysqld.sock")
    assert_refused(forked(lambda: LIBC.sendto(LIBC.socket(2, 2, 0), b"1", 1, 0, address(8125), 16)), ":8125")
    assert_refused(forked(lambda: LIBC.gethostbyname(b"db.shop.example")), "name server")


@pytest.mark.nightly
def test_a_client_with_threads_of_its_own_is_refused(server: tuple[str, int]) -> None:
    settings = {"bootstrap.servers": f"127.0.0.1:{server[1]}"}
    assert_refused(forked(lambda: importlib.import_module("confluent_kafka").Producer(settings)), "kafka")


def test_a_connection_that_the_test_has_opened_is_cut() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        with socket.create_connection(listening.getsockname()) as client:
            assert_refused(forked(lambda: client.send(b"DELETE")), "opened before the simulation")
            client.send(b"SELECT")
        with listening.accept()[0] as served:
            assert served.recv(100) == b"SELECT"


def test_the_simulator_reaches_its_own_server(tmp_path: Path) -> None:
    def greet() -> None:
        with outside():
            connect_own(str(tmp_path / "s")).send(b"hello")

    with socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as listening:
        assert forked(greet).verdict is Verdict.OK
        with listening.accept()[0] as served:
            assert served.recv(100) == b"hello"


@pytest.mark.nightly
def test_probes_at_import_are_harmless_and_subprocesses_are_sealed(server: tuple[str, int]) -> None:
    def probe() -> int:
        with socket.socket() as bound, socket.socket(type=socket.SOCK_DGRAM) as route:
            bound.bind(("127.0.0.1", 0))
            route.connect_ex(("192.0.2.1", 80))
        socket.getfqdn(), socket.getaddrinfo("localhost", 80), uuid.uuid1(), LIBC.getpwuid(0)
        code = f"import socket, sys; sys.exit(socket.socket().connect_ex({server}) and 7)"
        return subprocess.run([sys.executable, "-S", "-c", code], check=False).returncode

    assert run_sealed(probe) == 7


def test_without_a_seal_known_clients_are_refused(server: tuple[str, int]) -> None:
    for driver in (psycopg, psycopg2):
        with pytest.raises(
            Refused, match=rf"{driver.__name__} \(this process has no network sandbox\).*test_seal.py"
        ):
            run(attempt(lambda: driver.connect(host=server[0], port=server[1])))  # type: ignore[arg-type]  # noqa: B023


def sim(folder: Path, server: tuple[str, int], when: str, *before: str) -> subprocess.CompletedProcess[str]:
    (folder / "orders.py").write_text(PROGRAM)
    options = ("--universes", "1", "--time", "1s", "--nodes", "1", "--json")
    environment = {**os.environ, "WHEN": when, "DATABASE_URL": f"postgresql://127.0.0.1:{server[1]}/shop"}
    command = [*before, sys.executable, "-m", "coterie", "sim", "orders.py", *options]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.nightly
def test_a_program_that_connects_at_import_is_refused(tmp_path: Path, server: tuple[str, int]) -> None:
    ended = sim(tmp_path, server, "import")
    assert ended.returncode == 1
    assert "orders.py:11 in <module>" in ended.stdout + ended.stderr


@pytest.mark.nightly
@pytest.mark.skipif(platform.machine() != "x86_64", reason="it poses as i686, for which there is no filter")
@pytest.mark.servers("postgres")
def test_the_report_says_that_there_was_no_seal(tmp_path: Path, server: tuple[str, int]) -> None:
    ended = sim(tmp_path, server, "import", "linux32")
    assert "orders.py:11 in <module>" in ended.stdout + ended.stderr
    assert json.loads(sim(tmp_path, server, "never", "linux32").stdout)["sealed"] is False


@pytest.mark.nightly
def test_the_classes_behind_open_and_connect_reach_no_real_file(tmp_path: Path) -> None:
    def write() -> None:
        io.FileIO(tmp_path / "notes", "w").write(b"lost")

    def create() -> None:
        sqlite3.Connection(tmp_path / "shop.sqlite3").execute("CREATE TABLE orders (id)")

    assert forked(write).verdict is Verdict.OK
    run_sealed(create)
    assert not list(tmp_path.iterdir())
