"""Eight processes fight for the same keys: their commits are as if made one after the other, by their
versions."""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from lab import servers as lab
from postgres_tools import QUICK

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

WORKER = Path(__file__).with_name("commit_worker.py")
PROCESSES = 8
COMMITS = 40


class WorkerFailed(Exception):
    """A commit ended with an error that is no conflict."""


async def run_worker(url: str, name: str) -> list[str]:
    worker = await asyncio.create_subprocess_exec(
        sys.executable, str(WORKER), url, name, str(COMMITS), stdout=asyncio.subprocess.PIPE
    )
    output, _ = await worker.communicate()
    if worker.returncode:
        raise WorkerFailed
    return output.decode().splitlines()


async def fight(cluster: lab.Cluster) -> tuple[list[Any], int]:
    """Return the commits of all processes by their versions, and how many deadlocks there were."""
    workers = [asyncio.ensure_future(run_worker(cluster.url, f"p{number}")) for number in range(PROCESSES)]
    await asyncio.wait(workers)  # All have ended, also if one of them has failed.
    lines = [await worker for worker in workers]
    connection = await asyncpg.connect(cluster.url)
    deadlocks = await connection.fetchval(
        "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()"
    )
    await connection.close()
    return sorted(json.loads(line) for worker in lines for line in worker), deadlocks


def wrong_in(commits: list[Any]) -> str:
    """Return what no commit could have seen at its turn, or nothing."""
    versions: dict[str, int] = {}
    for revision, checks, ranges, puts, deleted in commits:
        for key, version in checks.items():
            if versions.get(key, 0) != version:
                return f"commit {revision} has seen {key} at {version}, not at {versions.get(key, 0)}"
        for prefix, count in ranges:
            found = [key for key in versions if key.startswith(prefix)]
            if len(found) != count:
                return f"commit {revision} has seen {count} of {found}"
        for key in deleted:
            versions.pop(key, None)
        versions.update(dict.fromkeys(puts, revision))
    return ""


@pytest.mark.timeout(300)
async def test_commits_of_many_processes_are_serializable() -> None:
    async with lab.start("postgres", settings=QUICK) as cluster:
        commits, deadlocks = await fight(cluster)
        assert len(commits) > PROCESSES * COMMITS / 4, "too few succeeded to show anything"
        assert not wrong_in(commits)
        assert not deadlocks
