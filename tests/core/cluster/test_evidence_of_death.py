"""The runs of a killed process move without waiting for its lease, and those of a live process do not.

The leases here last an hour, so only evidence can move a run.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import asyncpg
import lab
import pytest
import servers
from virtual import until

from coterie import App
from coterie._core.cluster.membership.block import MembershipBlock
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

PROGRAM = """
import asyncio, os
from pathlib import Path
from coterie import App

app = App("jobs")

@app.task
async def export() -> None:
    Path(f"attempt-{os.getpid()}").touch()
    await asyncio.Event().wait()

@app.leader("starter")
async def start(lease) -> None:
    await export.options(id="only").start()
    await asyncio.Event().wait()
"""
VERDICT_S = 10
"""Within this time, a node acts on evidence from PostgreSQL."""
LIFELINES = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND virtualtransaction LIKE '%/0'"


class Nodes:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []
        (folder / "jobs.py").write_text(PROGRAM)

    def attempts(self) -> int:
        return len(list(self.folder.glob("attempt-*")))

    async def start(self, engine: str = "") -> subprocess.Popen[bytes]:
        """Start a node, and wait until some node runs the task."""
        command = [sys.executable, "-m", "coterie", "run", "jobs.py", "--http=off", "--lease-s=3600"]
        environment = os.environ | {"COTERIE_ENGINE": engine}
        output = self.folder / f"output-{len(self.processes)}"
        with output.open("w") as file:
            self.processes.append(subprocess.Popen(command, cwd=self.folder, env=environment, stdout=file))
        await until(lambda: "is ready" in output.read_text() and self.attempts())
        return self.processes[-1]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path)
    yield nodes
    for process in nodes.processes:
        process.kill()
        process.wait()


async def test_on_sqlite_a_later_node_finds_that_a_process_has_died(nodes: Nodes) -> None:
    owner = await nodes.start()
    owner.kill()
    await nodes.start()
    await until(lambda: nodes.attempts() == 2)


@pytest.mark.servers("postgres")
async def test_on_postgres_a_run_stays_with_a_paused_node_and_leaves_a_killed_one(
    nodes: Nodes, postgres_url: str
) -> None:
    owner = await nodes.start(postgres_url)
    await nodes.start(postgres_url)
    owner.send_signal(signal.SIGSTOP)
    await asyncio.sleep(VERDICT_S)
    assert nodes.attempts() == 1
    owner.kill()
    await until(lambda: nodes.attempts() == 2)


@pytest.mark.servers("postgres")
async def test_a_restart_of_postgres_is_no_evidence(nodes: Nodes) -> None:
    async with lab.start("postgres") as server:
        owner = await nodes.start(server.url)
        await nodes.start(server.url)
        owner.send_signal(signal.SIGSTOP)  # So it can neither reconnect nor object.
        await server.restart(0)
        await asyncio.sleep(VERDICT_S)
    assert nodes.attempts() == 1


@pytest.mark.servers("postgres")
async def test_a_node_whose_session_is_ended_and_cannot_return_objects(nodes: Nodes) -> None:
    async with lab.start("postgres") as server:
        admin = await asyncpg.connect(server.url, database="postgres")
        await nodes.start(server.url)
        while (session := await admin.fetchval(LIFELINES)) is None:
            await asyncio.sleep(0.1)
        await nodes.start(server.url)
        await admin.execute("ALTER DATABASE coterie ALLOW_CONNECTIONS false")
        await admin.execute("SELECT pg_terminate_backend($1)", session)
        await admin.close()
        await asyncio.sleep(VERDICT_S)
    assert nodes.attempts() == 1


@pytest.mark.servers("postgres")
async def test_a_lifeline_extends_a_lease_unless_it_has_expired(postgres_url: str) -> None:
    shorten = "UPDATE coterie.leases SET ends = now() + $2 * interval '1 minute' WHERE id = $1"
    extended = "SELECT id FROM coterie.leases WHERE id = $1 AND ends > now() + interval '30 minutes'"
    async with Cluster(App("jobs"), nodes=1, engine=postgres_url) as cluster:
        engine = cluster.nodes[0].runtime.ports.store_engine
        with closing(engine.lifeline("jobs", "busy")) as lifeline:
            await lifeline.hold()
            for minutes_left in (10, -10):
                lease = await engine.store.grant(3600)
                await engine.database.query(shorten, lease, minutes_left)
                await lifeline.keep_alive(lease)
                assert bool(await engine.database.query(extended, lease)) == (minutes_left > 0)


async def test_a_node_that_has_left_is_not_evicted() -> None:
    async with Cluster(App("jobs"), nodes=2, engine="sqlite") as cluster:
        stopped = await cluster.stop(1)
        membership = cluster.nodes[0].runtime.block(MembershipBlock).membership
        assert not await membership.doubt(stopped.id, recheck=lambda: pytest.fail("the node was doubted"))


async def test_a_node_without_a_lifeline_warns_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "engine.db-nodes-jobs").touch()  # A file is in the way of the folder.
    async with Cluster(App("jobs"), nodes=1, engine=f"sqlite:///{tmp_path}/engine.db"):
        await asyncio.sleep(0.5)
    assert caplog.text.count("cannot lock a file") == 1


@pytest.mark.servers("postgres", "pgbouncer")
async def test_a_session_behind_a_pooler_is_no_evidence(nodes: Nodes, postgres_url: str) -> None:
    options = postgres_url.partition("?")[2]
    owner = await nodes.start(f"postgresql://postgres@{servers.pooler().address}/coterie?{options}")
    await nodes.start(postgres_url)
    owner.kill()
    await asyncio.sleep(VERDICT_S)
    assert nodes.attempts() == 1
