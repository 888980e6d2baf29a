"""Jobs on real YARN, while their nodes are killed and frozen. YARN's list of applications is the oracle."""

import asyncio
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
from hadoop_site import Site, hadoop
from isolation import ran_isolated
from nightly import app, run_job, yarn

from coterie.errors import Cancelled, Parked
from coterie.integrations.yarn import JobFailed
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

TAGGED = "-Dmapreduce.job.tags={tags}"
SPARK_JOB = """
import pathlib, sys, time
from pyspark.sql import SparkSession
spark = SparkSession.builder.getOrCreate()
with open(sys.argv[1], "a") as file:
    print(spark.sparkContext.textFile("/in").flatMap(str.split).count(), file=file)
while not pathlib.Path(sys.argv[2]).exists():
    time.sleep(0.1)
"""


async def until(ask: Callable[[], Awaitable[Any] | object]) -> Any:
    async with asyncio.timeout(400):
        while not (answer := await found if asyncio.iscoroutine(found := ask()) else found):
            await asyncio.sleep(0.2)
    return answer


async def is_on(run: Any, node: asyncio.subprocess.Process) -> bool:
    return (await run_job._definition.runs().read(f"run_job/{run.id}")).ownership.node == str(node.pid)


class Stage:
    """Hadoop, and nodes of which one works at a time."""

    def __init__(self, site: Site, folder: Path) -> None:
        self.site, self.folder, self.engine = site, folder, f"sqlite:///{folder}/engine.db"
        self.nodes: list[asyncio.subprocess.Process] = []
        self._earlier: set[str] = set()

    async def start_node(self) -> None:
        program = str(Path(__file__).with_name("nightly.py"))
        options = "--http", "off", "--engine", self.engine, "--data", str(self.folder), "--until-eof"
        self.nodes.append(
            await asyncio.create_subprocess_exec(
                *(
                    "sh",
                    "-c",
                    'exec "$@" --name $$',
                    "sh",
                    sys.executable,
                    "-m",
                    "coterie",
                    "run",
                    program,
                    *options,
                ),
                stdin=subprocess.PIPE,
                env=os.environ | self.site.environment,
            )
        )

    async def replace_node(self) -> None:
        self.nodes[-1].kill()
        await self.start_node()

    async def applications(self) -> list[dict[str, Any]]:
        """Return those that are new since the last `begin`."""
        async with httpx.AsyncClient() as client:
            found = (await client.get(f"{self.site.url}/ws/v1/cluster/apps")).json()["apps"] or {}
        return [each for each in found.get("app", []) if each["id"] not in self._earlier]

    async def outcomes(self) -> list[str]:
        return [each["finalStatus"] for each in await self.applications()]

    async def begin(self, *command: str) -> Any:
        self._earlier |= {each["id"] for each in await self.applications()}
        return await run_job.start(list(command))

    def gated(self, name: str, *command: str) -> tuple[list[str], Callable[[], list[str]], Path]:
        """Return a command that waits for a file, what returns the pids of those that came, and the file."""
        came, gate = self.folder / f"{name}.came", self.folder / f"{name}.gate"
        came.touch()
        script = f'echo $$ >> {came}; until [ -e {gate} ]; do sleep 0.1; done; exec "$@"'
        return ["sh", "-c", script, "sh", *command], lambda: came.read_text().split(), gate


@asynccontextmanager
async def staged(folder: Path) -> AsyncIterator[Stage]:
    async with hadoop(folder) as site:
        stage = Stage(site, folder)
        await site.put("/in/text", "one fish two fish")
        try:
            async with app.connect(stage.engine):
                await stage.start_node()
                yield stage
        finally:
            for node in stage.nodes:
                if node.returncode is None:
                    node.kill()
                await node.communicate()


async def spark_runs_once_although_two_nodes_die(stage: Stage) -> None:
    script, counts, may_end = (stage.folder / name for name in ("count.py", "counts", "end"))
    script.write_text(SPARK_JOB)
    submit = *stage.site.spark_submit, "--conf=spark.yarn.tags={tags}", *map(str, (script, counts, may_end))
    command, came, gate = stage.gated("spark", *submit)
    run = await stage.begin(*command)
    submitter = psutil.Process(int((await until(came))[0]))
    await stage.replace_node()
    await until(lambda: not submitter.is_running() or submitter.status() == psutil.STATUS_ZOMBIE)
    gate.touch()
    await until(counts.exists)
    async for seen in run.follow(yarn.progress):
        if seen.state == "RUNNING":
            break
    await stage.replace_node()
    async with httpx.AsyncClient(follow_redirects=True) as client:
        assert seen.id in (await client.get(seen.url)).text
        assert "stderr" in (await client.get(seen.logs)).text
    await until(lambda: is_on(run, stage.nodes[-1]))
    stage.nodes[-1].terminate()
    await stage.nodes[-1].wait()
    assert (await run.status()).status == "queued", "a node that shuts down hands the run over"
    await stage.start_node()
    may_end.touch()
    result = await run.result()
    assert (result.id, result.state, result.percent) == (seen.id, "SUCCEEDED", 100)
    assert (await stage.outcomes(), counts.read_text(), len(came())) == (["SUCCEEDED"], "4\n", 2)


async def the_late_job_of_a_frozen_node_is_killed(stage: Stage) -> None:
    command, came, gate = stage.gated("frozen", *stage.site.wordcount, TAGGED, "/in", "/out")
    run = await stage.begin(*command)
    await until(came)
    (frozen := stage.nodes[-1]).send_signal(signal.SIGSTOP)
    await stage.start_node()
    await until(lambda: len(came()) == 2)
    gate.touch()
    await run.result()
    frozen.kill()
    assert sorted(await stage.outcomes()) == ["KILLED", "SUCCEEDED"]
    assert await stage.site.read("/out/part-r-00000") == "fish\t2\none\t1\ntwo\t1\n"


async def a_cancelled_run_kills_its_job(stage: Stage) -> None:
    run = await stage.begin(*stage.site.wordcount, TAGGED, "/in", "/cancelled")
    await until(stage.applications)
    await run.cancel()
    with pytest.raises(Cancelled):
        await run.result()
    assert await stage.outcomes() == ["KILLED"]


async def a_job_that_somebody_kills_fails_its_step(stage: Stage) -> None:
    run = await stage.begin(*stage.site.wordcount, TAGGED, "/in", "/killed")
    (job,) = await until(stage.applications)
    async with httpx.AsyncClient() as client:
        url = f"{stage.site.url}/ws/v1/cluster/apps/{job['id']}/state?user.name=coterie"
        (await client.put(url, json={"state": "KILLED"})).raise_for_status()
    with pytest.raises(JobFailed, match=f"{job['id']} ended as KILLED"):
        await run.result()
    assert await stage.outcomes() == ["KILLED"]


async def bad_commands_are_explained(stage: Stage) -> None:
    with pytest.raises(JobFailed, match=r"(?s)did not submit a job.*Input path does not exist"):
        await (await stage.begin(*stage.site.wordcount, TAGGED, "/nothing", "/unused")).result()
    with pytest.raises(JobFailed, match="not found"):
        await (await stage.begin("no-such-program", "{tags}")).result()
    with pytest.raises(JobFailed, match="the command failed after"):
        await (
            await stage.begin("sh", "-c", '"$@"; exit 1', "sh", *stage.site.wordcount, TAGGED, "/in", "/c")
        ).result()
    two = " & ".join(shlex.join([*stage.site.wordcount, TAGGED, "/in", out]) for out in ("/a", "/b"))
    with pytest.raises(JobFailed, match="several jobs"):
        await (await stage.begin("sh", "-c", f"{two}; wait")).result()


@pytest.mark.nightly
@pytest.mark.servers("hadoop", "spark")
@pytest.mark.timeout(1800)
async def test_yarn_jobs_run_once_and_are_killed_when_cancelled_or_orphaned(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if ran_isolated(request):
        return
    async with staged(tmp_path) as stage:
        await spark_runs_once_although_two_nodes_die(stage)
        await the_late_job_of_a_frozen_node_is_killed(stage)
        await a_cancelled_run_kills_its_job(stage)
        await a_job_that_somebody_kills_fails_its_step(stage)
        await bad_commands_are_explained(stage)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ([], "find the job after a crash"),
        (["--conf=spark.yarn.tags={tags}", "--deploy-mode", "client"], "dies with its node"),
    ],
)
async def test_a_command_that_could_not_outlast_a_crash_is_refused(options: list[str], said: str) -> None:
    async with Cluster(app):
        with pytest.raises(Parked, match=said):
            await run_job(["/opt/bin/spark-submit", *options, "count.py"])
