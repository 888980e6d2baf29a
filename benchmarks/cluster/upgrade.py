"""How long work waits while Coterie is upgraded and rolled back, next to an ordinary rolling restart.

    python -m benchmarks.cluster.upgrade [--quick] [--json]

A Django site on PostgreSQL starts about 20 tasks a second for two nodes. Each deployment runs `migrate`, and
then replaces one process after the other. The restart stays within the previous release. The upgrade first
adds a column and an index to the table of runs, behind an open transaction that has started a task.

A start waits for as long as `db.start` and its commit take. A task waits from that call until it begins.
"""

import asyncio
import os
import sys
import tempfile
import time
from asyncio.subprocess import PIPE, Process
from contextlib import AsyncExitStack
from pathlib import Path

from lab import servers as lab

import coterie
from coterie._core.engines.postgres.migrations import PostgresMigrations
from coterie._core.engines.postgres.scripts import read_script

from .._harness import Row, Sample, compare, figure, loop_factory, main, previous_source

TITLE = "An upgrade of Coterie under load: the longest waits"
_ROOT = Path(__file__).parents[2]
_SITE = "benchmarks.cluster._upgrade_site"
_CURRENT = Path(coterie.__file__).parents[1]
LATER_ADDITIONS = """
ALTER TABLE coterie.run_rows ADD COLUMN IF NOT EXISTS later text;
CREATE INDEX CONCURRENTLY IF NOT EXISTS run_rows_later ON coterie.run_rows (later) WHERE later IS NOT NULL;
"""
_OPEN_S = 7.0
"""Long enough for the migration to try the longest of its lock timeouts."""
_SETTLE_S = 2.0
_KINDS = ("start", "task")
_PHASES = ("restart", "upgrade", "rollback")


class Site:
    """The processes of the site, which end with `stack`. A release is the folder of its sources."""

    def __init__(self, url: str, folder: Path, stack: AsyncExitStack) -> None:
        self._url = url
        self._folder = folder
        self._stack = stack
        self._nodes: list[Process] = []
        self._webs: list[Process] = []

    async def deploy(self, release: Path) -> None:
        """Migrate, and start each process before its predecessor stops."""
        await _finish(await self._manage(release, "migrate", "--verbosity=0"))
        for _ in range(2):
            options = ("--http=off", "--log-level=error", "--json", "--until-eof")
            self._nodes.append(await _ready(await self._manage(release, "coterie", "run", *options)))
            if len(self._nodes) > 2:
                await _finish(self._nodes.pop(0))
        self._webs.append(await self._call(release, "send_load"))
        if len(self._webs) > 1:
            await _finish(self._webs.pop(0))
        await asyncio.sleep(_SETTLE_S)

    async def alter_the_table(self, open_s: float) -> None:
        """Migrate behind a transaction that stays open for `open_s`."""
        request = await self._call(previous_source(), "keep_a_transaction_open")
        additions = read_script("additions.sql") + LATER_ADDITIONS  # The routines need this release's own.
        async with asyncio.TaskGroup() as group:
            migrating = group.create_task(PostgresMigrations(self._url, additions).apply(lambda _: None))
            await asyncio.sleep(open_s)
            if migrating.done():
                raise RuntimeError("the migration has not waited for the open transaction")
            await _finish(request)

    async def waits(self) -> dict[str, dict[float, float]]:
        """End the load, and return the waits of each kind by the time of their start."""
        await _finish(self._webs.pop())
        starts = self._read("start")
        async with asyncio.timeout(120):
            while starts.keys() - self._read("task").keys():  # noqa: ASYNC110 - other processes write it
                await asyncio.sleep(0.1)
        return {"start": starts, "task": self._read("task")}

    def _read(self, kind: str) -> dict[float, float]:
        lines = (self._folder / kind).read_text(encoding="utf-8").splitlines()
        # In reverse, so that the first attempt of a repeated task counts.
        return {float(since): float(wait_s) for since, wait_s in map(str.split, reversed(lines))}

    async def _call(self, release: Path, function: str) -> Process:
        code = f"from {_SITE} import tasks; tasks.{function}()"
        return await _ready(await self._manage(release, "shell", "--verbosity=0", "--command", code))

    async def _manage(self, release: Path, *arguments: str) -> Process:
        environment = os.environ | {
            "PYTHONPATH": f"{release}{os.pathsep}{_ROOT}",
            "DJANGO_SETTINGS_MODULE": f"{_SITE}.settings",
            "DATABASE_URL": self._url,
        }
        command = (sys.executable, "-m", "django", *arguments)
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, cwd=self._folder, env=environment
        )
        self._stack.push_async_callback(_kill, process)
        return process


async def _ready(process: Process) -> Process:
    if process.stdout is None or b"ready" not in await process.stdout.readline():
        raise RuntimeError("a process of the site has not started; its errors are above")
    return process


async def _finish(process: Process) -> None:
    """End the input, which stops each process of the site cleanly."""
    assert process.stdin
    process.stdin.close()
    if await process.wait():
        raise RuntimeError("a process of the site has failed; its errors are above")


async def _kill(process: Process) -> None:
    if process.returncode is None:
        process.kill()
    await process.wait()


async def measure(open_s: float) -> dict[tuple[str, str], Sample]:
    """Return the longest wait in milliseconds, for each kind of wait and each phase."""
    async with lab.start("postgres") as server, AsyncExitStack() as stack:
        site = Site(server.url, Path(stack.enter_context(tempfile.TemporaryDirectory())), stack)
        await site.deploy(previous_source())
        times = [time.time()]
        await site.deploy(previous_source())
        times.append(time.time())
        await site.alter_the_table(open_s)
        await site.deploy(_CURRENT)
        times.append(time.time())
        await site.deploy(previous_source())
        times.append(time.time())
        waits = await site.waits()
    samples = {}
    for kind in _KINDS:
        for phase, began, ended in zip(_PHASES, times, times[1:], strict=False):
            waits_s = [wait_s for since, wait_s in waits[kind].items() if began <= since < ended]
            samples[kind, phase] = Sample.of(max(waits_s) * 1000, waits_s)
    return samples


def run(quick: bool = False) -> list[Row]:
    """Measure each round on a new server, since a migration cannot be reversed."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        rounds = [runner.run(measure(1.0 if quick else _OPEN_S)) for _ in range(1 if quick else 3)]
    rows = []
    for kind in _KINDS:
        samples = {phase: [each[kind, phase] for each in rounds] for phase in _PHASES}
        rows += compare(f"longest wait of a {kind}", samples, unit="ms")
        for phase in ("upgrade", "rollback"):
            longer_ms = [each[kind, phase].value - each[kind, "restart"].value for each in rounds]
            rows.append(figure(f"a {kind}: {phase} minus restart", "ms", longer_ms, at_most=1000))
    return rows


if __name__ == "__main__":
    main(TITLE, run)
