"""Celery's integration tests for tasks and the canvas, on a node. scripts/install.sh downloads them."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from pathlib import Path

import pytest
from lab import servers as lab
from requirements import not_tested

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(1800)]

SUITE = Path(sys.prefix, "celery-tests")
SHARDS = 10
"""The tests mostly sleep, so parts of them run side by side, each with a server of its own for results."""
DIFFERENT = {
    "test_tasks::test_revoked_by_headers_simple_canvas": "it clears the worker's memory to end a revocation",
    "test_tasks::test_revoked_by_headers_complex_canvas": "it clears the worker's memory to end a revocation",
    "test_tasks::test_revoke_by_stamped_headers_no_match": "it compares the wording of the worker's reply",
    "test_chain::test_chord_soft_timeout_recuperation": "a time limit needs a worker process, and this node "
    "has none; test_celery.py tests the limits",
    "test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication[redis-group-ids]": "it is for "
    "RabbitMQ, and Celery expects it to fail on Redis as well",
    "test_task_replacement::test_replaced_task_nesting_level_0": "it resets its flag after `.delay()`, so it "
    "races with a quick worker",
}
"""The tests that fail on a node, each with the reason."""


async def run_shard(number: int, folder: Path) -> str:
    async with lab.start("valkey") as results:
        host, port = str(results.addresses[0]).split(":")
        variables = {"TEST_BROKER": "coterie://", "TEST_BACKEND": f"redis://{host}:{port}"}
        variables |= {"REDIS_HOST": host, "REDIS_PORT": port, "SHARD": f"{number}/{SHARDS}"}
        options = ["-p", "on_a_node", "-p", "celery.contrib.pytest", "-p", "no:cacheprovider"]
        options += ["-c", os.devnull, f"--rootdir={SUITE}"]
        options += ["-o", "python_classes=test_*", "-v", "--tb=short", "--force-reruns=1", "-W", "ignore"]
        with (log := folder / f"{number}.txt").open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "pytest", *options),
                *("t/integration/test_tasks.py", "t/integration/test_canvas.py"),
                cwd=SUITE,
                env=os.environ | variables | {"PYTHONPATH": str(Path(__file__).parent)},
                stdout=output,
                stderr=output,
            )
            try:
                await process.wait()
            finally:
                if process.returncode is None:
                    process.kill()
    return log.read_text()


async def test_celerys_tests_pass_on_a_node(tmp_path: Path) -> None:
    if not SUITE.exists():
        not_tested("Celery's tests are not installed; run scripts/install.sh celery-tests")
    said = "".join(await asyncio.gather(*(run_shard(number, tmp_path) for number in range(SHARDS))))
    outcomes = dict(re.findall(r"^t/integration/\w+\.py::(.+?) (PASSED|FAILED|ERROR)\b", said, re.MULTILINE))
    failed = {name for name, outcome in outcomes.items() if outcome != "PASSED"}
    assert not failed - DIFFERENT.keys(), f"see the logs in {tmp_path}"
    assert len(outcomes) - len(failed) >= 195
