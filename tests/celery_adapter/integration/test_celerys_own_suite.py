"""Celery's integration tests of tasks, the canvas and `inspect`. scripts/install.sh downloads them."""

import asyncio
import os
import re
import sys
from pathlib import Path

import pytest
from lab import servers as lab
from requirements import not_tested

pytestmark = [pytest.mark.nightly, pytest.mark.servers("valkey"), pytest.mark.timeout(1800)]

SUITE = Path(sys.prefix, "celery-tests")
SHARDS = 6
"""The tests mostly sleep, so parts of them run side by side, each with a server of its own for results."""
_ERRBACKS = "test_chord::test_mutable_errback_called_by_chord_from_group_fail_multiple_on_body_failure"
DIFFERENT = {
    "test_tasks::test_revoked_by_headers_simple_canvas": "it clears the worker's memory to end a revocation, "
    "but Coterie has stored it",
    "test_Inspect::test_scheduled": "a task with an eta waits in the engine, and not in a worker",
    "test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication[redis-group-ids]": "it "
    "publishes a property that JSON cannot encode, and Celery expects it to fail on Redis as well",
}
"""The tests that always fail on Coterie, each with the reason."""
RACES = {
    "test_task_replacement::test_replaced_task_nesting_level_0": "it resets its flag after `.delay()`",
    "test_trace_log_arguments::test_task_failed": "it waits only 10 ms for the log of another process",
    "test_chord::test_chord_error_propagation_with_different_body_types[body is a group]": "Celery revokes "
    "the body and then fails it. Our `revoke` waits for the workers, so their REVOKED is often stored first",
    f"{_ERRBACKS}[errback_old_style]": "it allows 41 errbacks one second, on a single slot",
    f"{_ERRBACKS}[errback_new_style]": "it allows 41 errbacks one second, on a single slot",
    "test_group::test_large_group": "it allows 1,000 tasks a minute, on a single slot",
    "test_chord::test_large_header": "it allows 1,000 tasks a minute, on a single slot",
    "test_chord::test_chain_to_a_chord_with_large_header": "it allows 1,000 tasks a minute, on a single slot",
}
"""The tests that may fail, especially on a busy machine."""


async def run_shard(number: int, folder: Path) -> str:
    async with lab.start("valkey") as results:
        host, port = str(results.addresses[0]).split(":")
        variables = {"TEST_BROKER": "coterie://", "TEST_BACKEND": f"redis://{host}:{port}"}
        variables |= {"REDIS_HOST": host, "REDIS_PORT": port, "SHARD": f"{number}/{SHARDS}"}
        variables["COTERIE_ENGINE"] = f"sqlite:///{folder}/{number}.db"
        variables["WORKER_LOGLEVEL"] = "INFO"  # Some tests read the log.
        options = ["-p", "on_a_node", "-p", "celery.contrib.pytest", "-p", "no:cacheprovider"]
        options += ["-c", os.devnull, f"--rootdir={SUITE}"]
        options += ["-o", "python_classes=test_*", "-v", "--tb=short", "--force-reruns=1", "-W", "ignore"]
        with (log := folder / f"{number}.txt").open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "pytest", *options),
                *(
                    "t/integration/test_tasks.py",
                    "t/integration/test_canvas.py",
                    "t/integration/test_inspect.py",
                ),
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


async def test_celerys_tests_pass_on_coterie(tmp_path: Path) -> None:
    if not SUITE.exists():
        not_tested("Celery's tests are not installed; run scripts/install.sh celery-tests")
    said = "".join(await asyncio.gather(*(run_shard(number, tmp_path) for number in range(SHARDS))))
    outcomes = dict(re.findall(r"^t/integration/\w+\.py::(.+?) (PASSED|FAILED|ERROR)\b", said, re.MULTILINE))
    failed = {name for name, outcome in outcomes.items() if outcome != "PASSED"}
    assert not failed - DIFFERENT.keys() - RACES.keys(), f"see the logs in {tmp_path}"
    assert len(outcomes) - len(failed) >= 205
