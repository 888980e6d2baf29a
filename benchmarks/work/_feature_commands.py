"""The caller of `features.py` that runs `coterie`, with the app of `_feature_runs.py` as its target.

A command takes longer than a turn of the benchmark, so it runs once for each input that is prepared.
"""

import json
import subprocess
import sys

from . import _feature_runs as runs
from ._feature_protocol import Case, obey
from ._feature_runs import app
from ._feature_values import Dicts, dicts

TARGET = f"{runs.__name__}:app"


def coterie(*arguments: str, given: str = "") -> None:
    command = [sys.executable, "-m", "coterie", *arguments]
    done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} has failed:\n{done.stdout}{done.stderr}")


def with_steps(count: int) -> str:
    run = runs.in_steps.sync.start(count)
    run.result()
    return f"in_steps/{run.id}"


def start(given: Dicts) -> None:
    coterie("runs", "start", TARGET, "take_dicts", "-", given=json.dumps({"given": given}))


def scheduled(count: int) -> int:
    """Leave exactly so many runs scheduled."""
    app.runs(task="take_order", status="scheduled").sync.cancel()
    app.sync(runs.start_later)(count)
    return count


def cancel(count: int) -> None:
    coterie("runs", "cancel", TARGET, "--task=take_order", "--status=scheduled", f"--expect={count}", "--yes")


CASES = {
    "coterie runs": Case(
        app.sync(runs.keep), lambda task: coterie("runs", TARGET, f"--task={task}", "--limit=1000")
    ),
    "coterie runs show": Case(with_steps, lambda run: coterie("runs", "show", TARGET, run)),
    "coterie runs start": Case(dicts, start),
    "coterie runs cancel": Case(scheduled, cancel),
    "coterie doctor": Case(scheduled, lambda _: coterie("doctor", TARGET)),
}

if __name__ == "__main__":
    obey(CASES)
