"""By default a stall costs no lock, and a lock ends early only when its holder is certainly gone."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from coordination_place import Place, app, in_memory, on, start
from core.runs.real_nodes import eventually

from coterie import App, Node, NodeConfig, Retry
from coterie._core.locks import Coordination
from coterie._core.node.engines import open_engine
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import CoterieError, DeadlineExceeded, InvalidArgument, LeaseLost
from coterie.testing import Cluster

DEFAULT_LEASE_S = NodeConfig().lease_s


async def is_free(node: Node, name: str = "import") -> bool:
    async with on(node):
        with suppress(DeadlineExceeded):
            async with app.lock(name, wait_s=0):
                return True
    return False


@in_memory
async def test_a_stall_of_twenty_seconds_costs_no_lock(place: Place) -> None:
    holder = await place.node("holder", lease_s=DEFAULT_LEASE_S)
    other = await place.node("other", lease_s=DEFAULT_LEASE_S)
    async with on(holder), app.lock("import") as lease:
        place.flaky["holder"].cut = True
        await asyncio.sleep(20)
        assert not await is_free(other)
        place.flaky["holder"].cut = False
        await asyncio.sleep(60)
        assert not lease.lost


@pytest.mark.parametrize("lease_s", [DEFAULT_LEASE_S, 300])
@in_memory
async def test_the_default_wait_outlasts_a_crashed_holder(place: Place, lease_s: float) -> None:
    holder = await place.node("holder", lease_s=lease_s)
    other = await place.node("other", lease_s=lease_s)
    await start(holder, app.lock("import").acquire)
    await holder.crash()
    async with on(other), app.lock("import"):
        pass


@pytest.mark.parametrize("wait_s", [-1, float("nan"), "long"])
def test_an_invalid_wait_is_refused(wait_s: float) -> None:
    with pytest.raises(InvalidArgument, match="wait_s must be"):
        app.lock("import", wait_s=wait_s)


class Job:
    """Works on a thread until it is told to leave."""

    def __init__(self) -> None:
        self.is_inside = threading.Event()
        self.may_leave = threading.Event()

    def work(self) -> None:
        self.is_inside.set()
        self.may_leave.wait()

    def work_in_a_block(self) -> None:
        with app.sync.lock("import"):
            self.work()

    def work_between_calls(self) -> None:
        lock = app.sync.lock("import")
        lease = lock.acquire()
        try:
            self.work()
        finally:
            lock.release(lease)

    async def run(self, style: str) -> None:
        if style == "work":
            async with app.lock("import"):
                await asyncio.to_thread(self.work)
        else:
            await asyncio.to_thread(getattr(self, style))


in_each_style = pytest.mark.parametrize("style", ["work", "work_in_a_block", "work_between_calls"])


@pytest.fixture
def job() -> Iterator[Job]:
    job = Job()
    yield job
    job.may_leave.set()


@pytest.fixture
async def place() -> AsyncIterator[Place]:
    engine = await open_engine("memory:", clock=SystemClock(), entropy=SystemEntropy())
    place = Place(engine.store)
    yield place
    await place.close()
    await engine.close()


@in_each_style
async def test_a_lost_lock_is_logged_and_kept_until_its_thread_has_left(
    place: Place, job: Job, style: str, caplog: pytest.LogCaptureFixture
) -> None:
    holder = await place.node("holder", lease_s=600)
    other = await place.node("other", lease_s=600)
    working = start(holder, lambda: job.run(style))
    await eventually(job.is_inside.is_set)
    await start(holder, app.lock("report").acquire)
    # The holder has heard nothing for a whole lease, but the engine has kept it, as after a restart.
    place.flaky["holder"].cut = True
    place.clocks["holder"].ahead_s = 600
    [node_lease] = holder.runtime.bindings[Coordination].queues.node_leases._all
    node_lease._expire()
    assert "lost the lock 'import'" in caplog.text
    place.flaky["holder"].cut = False

    await eventually(lambda: is_free(other, "report"))
    assert not await is_free(other)
    job.may_leave.set()
    with suppress(LeaseLost):
        await working
    await eventually(lambda: is_free(other))


async def test_a_cancelled_block_keeps_its_lock_until_its_thread_has_left(place: Place, job: Job) -> None:
    holder = await place.node("holder", lease_s=600)
    other = await place.node("other", lease_s=600)
    working = start(holder, lambda: job.run("work"))
    await eventually(job.is_inside.is_set)
    working.cancel()
    await asyncio.wait([working])
    assert not await is_free(other)
    job.may_leave.set()
    await eventually(lambda: is_free(other))


async def test_a_block_that_gives_up_on_its_thread_keeps_its_lock_until_the_thread_has_left(
    place: Place, job: Job
) -> None:
    node = await place.node(lease_s=600)
    async with on(node), app.lock("import"):
        working = asyncio.create_task(asyncio.to_thread(job.work))
        await eventually(job.is_inside.is_set)
        with suppress(TimeoutError):
            await asyncio.wait_for(working, 0)
    assert not await is_free(node)
    job.may_leave.set()
    await eventually(lambda: is_free(node))


async def test_a_task_that_has_timed_out_can_still_release_its_lock() -> None:
    imports = App("imports")

    @imports.task(timeout_s=0.2, retry=Retry(attempts=1))
    def load() -> None:
        lock = imports.sync.lock("import")
        lease = lock.acquire()
        try:
            while True:
                with imports.sync.lock("row"):  # Raises once the task has timed out.
                    pass
        finally:
            lock.release(lease)

    async with Cluster(imports, lease_s=600):
        with pytest.raises(CoterieError):
            await (await load.start()).result()
        async with imports.lock("import", wait_s=5):
            pass


@asynccontextmanager
async def node_on_sqlite(folder: Path) -> AsyncIterator[Node]:
    node = Node(app, NodeConfig(engine=f"sqlite:///{folder}/app.db", http="off", lease_s=600))
    await asyncio.create_task(node.start())
    try:
        yield node
    finally:
        await node.close()


@in_each_style
async def test_a_stopping_node_frees_only_the_locks_without_a_thread(
    tmp_path: Path, job: Job, style: str
) -> None:
    async with node_on_sqlite(tmp_path) as other:
        async with node_on_sqlite(tmp_path) as holder:
            working = start(holder, lambda: job.run(style))
            await eventually(job.is_inside.is_set)
            await start(holder, app.lock("report").acquire)
        assert await is_free(other, "report")
        async with on(other):
            with pytest.raises(DeadlineExceeded):
                await app.lock("import", wait_s=0.5).acquire()
        job.may_leave.set()
        await asyncio.gather(working, return_exceptions=True)


SCRIPT = """
import sys
from coterie import App, NodeConfig

app = App("app")
with app.sync.connect(config=NodeConfig(engine=sys.argv[1], lease_s=600)), app.sync.lock("import"):
    print("inside", flush=True)
    input()
"""


@pytest.mark.ci
async def test_on_sqlite_the_lock_of_a_killed_script_is_free_long_before_its_lease_ends(
    tmp_path: Path,
) -> None:
    async with node_on_sqlite(tmp_path) as node:
        command = [sys.executable, "-c", SCRIPT, f"sqlite:///{tmp_path}/app.db"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as script:
            assert await asyncio.to_thread(script.stdout.readline) == b"inside\n"
            waiting = start(node, app.lock("import").acquire)
            await asyncio.sleep(1)
            assert not waiting.done()
            script.kill()
        await waiting
    assert not list(tmp_path.glob("*.locks/*"))
