"""Eight processes fight for the same keys: their commits are as if made one after the other, by their
versions."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from postgres_tools import QUICK, engine_at

from coterie.testing import lab

pytestmark = pytest.mark.servers("postgres")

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


@pytest.mark.engines
@pytest.mark.timeout(300)
async def test_commits_of_many_processes_are_serializable() -> None:
    async with lab.start("postgres", settings=QUICK) as cluster:
        commits, deadlocks = await fight(cluster)
        assert len(commits) > PROCESSES * COMMITS / 4, "too few succeeded to show anything"
        assert not wrong_in(commits)
        assert not deadlocks


MUTANTS = {
    "no locks": "take(p_wait boolean, p_ops int[], p_ids bigint[], p_alone boolean[]) RETURNS int[]",
    "no groups": "groups_of(p_key text) RETURNS text[]",
}
SLOW = {**QUICK, "fsync": "on", "commit_delay": "5000", "commit_siblings": "0"}
"""Commits take a while, as with a standby, so that there is time for others to come between."""


@pytest.mark.engines
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mutant", MUTANTS)
async def test_without_a_safeguard_they_are_not(mutant: str) -> None:
    async with lab.start("postgres", settings=SLOW) as cluster, engine_at(cluster.url):
        connection = await asyncpg.connect(cluster.url)
        head, type_ = MUTANTS[mutant], MUTANTS[mutant].rpartition(" ")[2]
        body = f"LANGUAGE sql AS $$ SELECT '{{}}'::{type_} $$"
        await connection.execute(f"CREATE OR REPLACE FUNCTION coterie.{head} {body}")
        for _ in range(10):  # It takes some luck to meet at the wrong moment.
            await connection.execute("TRUNCATE coterie.kv")
            try:
                commits, _ = await fight(cluster)
            except WorkerFailed:
                break  # Two inserts of one key, for instance.
            if wrong_in(commits):
                break
        else:
            pytest.fail("no commit has seen what it could not")
        await connection.close()
