"""The previous release and this one agree on the ticks of a schedule, each with its own libraries."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from itertools import cycle, product
from pathlib import Path

import pytest
from msgspec import json
from releases import environment, python

pytestmark = pytest.mark.ci

# What a node does with a schedule's record when it wakes. The time is given, since a test cannot wait for it.
DECIDER = """
import sys
from msgspec import json
from coterie._core.codec import ENCODER
from coterie._core.schedules import Cron, SchedulePolicy
from coterie._core.schedules.policy import Decided, decide, read_record

policy = SchedulePolicy(missed="all", overlap="allow")
for line in sys.stdin:
    expression, zone, stored, now = json.decode(line)
    record = read_record(bytes.fromhex(stored)) if stored else None
    started = []
    while isinstance(action := decide(Cron(expression, zone), policy, record, now=now, node="a"), Decided):
        record = action.record
        started += [action.tick] if action.tick else []
    print(json.encode([ENCODER.encode(record).hex(), started]).decode(), flush=True)
"""

ADDER = """
from coterie import App

app = App("post")

@app.workflow
async def digest() -> None: ...

digests = app.schedules(digest)
with app.sync:
    digests.sync.add("ada", cron="0 8 ? * MON", tz="Europe/London")
    print(*(each.name for each in digests.sync.list()))
"""

EXPRESSIONS = ["30 2 * * *", "*/20 2 * * *", "*/20 * * * *", "15,50 */3 * * *", "0 */2 * * 5", "@daily"]
CLOCK_CHANGES = [
    ("Europe/Berlin", "2027-03-28T01:00Z"),
    ("Europe/Berlin", "2027-10-31T01:00Z"),
    ("Africa/Cairo", "2027-04-29T22:00Z"),
    ("Australia/Lord_Howe", "2027-04-03T15:00Z"),
    ("Pacific/Chatham", "2027-04-03T14:00Z"),
]

Decider = Callable[[str, str, str, float], tuple[str, list[float]]]


@contextmanager
def decider(*, old: bool) -> Iterator[Decider]:
    command = [python(old=old), "-c", DECIDER]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment("memory:"), bufsize=0, **pipes) as process:

        def decide(*question: object) -> tuple[str, list[float]]:
            process.stdin.write(json.encode(question) + b"\n")
            return json.decode(process.stdout.readline(), type=tuple[str, list[float]])

        yield decide


def started_by(nodes: list[Decider], expression: str, zone: str, change: str) -> list[float]:
    """Let the nodes take turns with one record in the hours around a clock change. Return the ticks."""
    middle = int(datetime.fromisoformat(change).timestamp())
    record, ticks = "", []
    for now, node in zip(range(middle - 3 * 3600, middle + 4 * 3600, 1500), cycle(nodes)):
        record, started = node(expression, zone, record, now)
        ticks += started
    return ticks


def test_releases_that_take_turns_start_each_tick_once() -> None:
    with decider(old=True) as old, decider(old=False) as new:
        for expression, change in product(EXPRESSIONS, CLOCK_CHANGES):
            alone = started_by([old], expression, *change)
            assert alone == sorted(set(alone))
            assert alone or expression != "*/20 * * * *"
            for nodes in ([old, new], [new, old]):
                assert started_by(nodes, expression, *change) == alone, (expression, change)


@pytest.mark.parametrize("old_adds_first", [True, False])
def test_a_stored_schedule_is_the_same_to_both_releases(old_adds_first: bool, tmp_path: Path) -> None:
    """Adding a different schedule under its id would raise `AlreadyExists`."""
    for old in (old_adds_first, not old_adds_first):
        variables = environment(f"sqlite:///{tmp_path}/post.db")
        listed = subprocess.check_output([python(old=old), "-c", ADDER], env=variables, text=True)
        assert listed.strip() == "digest:ada"
