"""The state machine of a run, under arbitrary sequences of transitions, and as users see it."""

import asyncio
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from virtual import virtual

from coterie import App, Retry, receive
from coterie._core.ports.store import ABSENT
from coterie._core.runs import transitions
from coterie._core.runs.causes import Cause
from coterie._core.runs.encoding import decode_run
from coterie._core.runs.keys import RunKeys
from coterie._core.runs.ready_queues import ReadyQueue
from coterie._core.runs.state import Routing, RunRecord, RunRequest, Status, encode
from coterie._core.runs.store_storage import StoreStorage
from coterie._core.runs.transitions import TRANSITIONS, InvalidTransition
from coterie._core.runs.writer import RunWriter
from coterie.errors import Cancelled, Outcome
from coterie.testing import Cluster

NOW = 1000.0
STORAGE = StoreStorage(None, RunKeys("shop"))
REQUEST = RunRequest(arguments=b"", digest=b"", created=NOW, deadline=NOW + 60, attributes={"user": "ada"})
ERROR = Cause("broken", "", "", Outcome.UNKNOWN)
CANCELLED = Cause(Cancelled.code, "", "", Outcome.UNKNOWN)
ENDED = {"done", "failed", "cancelled"}
ON_TIMER = {"scheduled", "retrying", "waiting"}

ARGUMENTS: dict[str, dict[str, object]] = {
    "debounce": {"newer": transitions.create("mail", "1", REQUEST, Routing(), begins_at=NOW + 5)},
    "reschedule": {"begins_at": NOW + 5},
    "wake": {"at": NOW},
    "set_unroutable": {"is_unroutable": True},
    "borrow_slot": {"lender": "mail/0"},
    "claim": {"owner": "a1", "node": "a", "now": NOW},
    "unclaim": {"before": transitions.create("mail", "1", REQUEST, Routing())},
    "set_pivot": {"step": "ship"},
    "begin_undo": {"cause": ERROR},
    "continue_as_new": {"workflow": "mail@2", "patches": (), "arguments": b"", "context": None, "now": NOW},
    "release": {"owner_died": True, "was_interrupted": True},
    "back_off": {"until": NOW + 1, "next_attempt": 2, "error": "no"},
    "suspend": {"until": NOW + 2, "signals": ("go",)},
    "extend_wait": {"until": NOW + 3},
    "park": {"error": "stuck"},
    "succeed": {"now": NOW, "result": b"1", "journal": b""},
    "fail": {"now": NOW, "cause": ERROR, "journal": b"", "attempts": 1},
    "end_cancelled": {"now": NOW, "cause": CANCELLED, "journal": b"", "attempts": 1},
    "cancel": {"now": NOW, "cause": CANCELLED},
    "retry": {"now": NOW},
    "reopen": {"now": NOW, "arguments": b"", "journal": b"", "deadline": 0},
    "reopen_calls": {"journal": b""},
    "begin_termination": {"now": NOW},
    "terminate": {"now": NOW, "cause": CANCELLED, "journal": b""},
}


def transition(name: str) -> Callable[[RunRecord], RunRecord]:
    return partial(getattr(transitions, name), **ARGUMENTS[name])


def check_invariants(run: RunRecord) -> None:
    assert decode_run(encode(run)) == run
    assert bool(run.wait.queued_at) == (run.status == "queued")
    assert bool(run.wait.wake_at) == (run.status in ON_TIMER)
    assert bool(run.outcome.ended) == (run.status in ENDED)
    assert run.status == "waiting" or not run.wait.signals
    assert run.ownership.has_slot or not run.ownership.lender
    if run.status in ENDED:
        assert (run.outcome.cause is None) == (run.status == "done")
    else:
        assert bool(run.ownership.owner) == (run.status == "running")
    if run.status in {*ENDED, "parked"}:
        assert not run.ownership.has_slot
    if run.status == "running" and run.outcome.cause is None:
        assert run.progress.began
        assert run.ownership.has_slot or not run.routing.queue
    if run.status == "queued":
        ready = ReadyQueue.of(run)
        assert ReadyQueue.decode(ready.encode()) == ready


def check_index(stored_keys: set[str], run: RunRecord) -> None:
    """The run is found under its state only, and has a timer and a slot exactly if it needs them."""
    being_cleaned_up = run.status in ENDED and bool(run.ownership.owner)
    for status in Status:
        entries = [key for key in stored_keys if key.startswith(STORAGE.with_status(status))]
        assert len(entries) == (status is run.status or (status == "running" and being_cleaned_up))
    timers = [key for key in stored_keys if "/timer/" in key and "/timeout/" not in key]
    assert len(timers) == (run.status in ON_TIMER)
    assert len([key for key in stored_keys if "/slot/" in key]) == run.ownership.has_slot


@settings(max_examples=150)
@given(
    routing=st.builds(Routing, queue=st.sampled_from(["", "mails"]), pool=st.sampled_from(["", "~threads"])),
    delay_s=st.sampled_from([0, 10]),
    choices=st.lists(st.integers(0, 100), min_size=8, max_size=30),
)
def test_any_sequence_of_transitions_keeps_a_run_consistent(
    routing: Routing, delay_s: int, choices: list[int]
) -> None:
    run = transitions.create("mail", "1", REQUEST, routing, begins_at=NOW + delay_s)
    stored_keys = {put.key for put in STORAGE.change(None, ABSENT, run).puts}
    for choice in choices:
        successors = []
        for name, allowed in TRANSITIONS.items():
            if run.status not in allowed:
                with pytest.raises(InvalidTransition):
                    transition(name)(run)
                continue
            successor = transition(name)(run)
            assert (successor.path, successor.status) == ("mail/1", allowed[run.status])
            check_invariants(successor)
            successors.append(successor)
        if not successors:
            assert run.status == "done"
            return
        successor = successors[choice % len(successors)]
        commit = STORAGE.change(run, 1, successor)
        stored_keys.difference_update(commit.deletes)
        stored_keys.update(put.key for put in commit.puts)
        run = successor
        check_index(stored_keys, run)


def test_the_docs_draw_every_change_of_state_except_for_termination() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/run-states.md").read_text()
    drawn = set(re.findall(r"(\w+) --> (\w+)", page))
    allowed = set()
    for name, changes in TRANSITIONS.items():
        if name not in {"begin_termination", "terminate"}:
            allowed.update((before, after) for before, after in changes.items() if before != after)
    assert drawn == allowed


@virtual
async def test_a_forbidden_transition_stores_nothing() -> None:
    app = App("shop")

    @app.task
    async def mail() -> None: ...

    async with Cluster(app, nodes=1):
        handle = await mail.options(after_s=60).start()
        runs = mail._definition.runs()
        before = await runs.find(handle.path)
        with pytest.raises(InvalidTransition, match="is scheduled, but park needs it to be running"):
            await RunWriter(runs, *before).apply(transition("park"))
        with pytest.raises(InvalidTransition):
            await runs.update(handle.path, transition("succeed"))
        assert await runs.find(handle.path) == before


@virtual
async def test_each_kind_of_wait_has_its_own_state() -> None:
    app = App("shop")
    one_at_a_time = app.queue("one", concurrency=1)
    go = app.signal("go", bool)

    @app.task(retry=Retry(attempts=2, base_s=600, longest_s=600))
    async def export(fails: bool) -> None:
        if fails:
            raise OSError("the disk is full")
        await asyncio.Event().wait()

    @app.workflow
    async def approval() -> None:
        await receive(go)

    async with Cluster(app, nodes=1):
        await export.options(id="scheduled", after_s=600).start(False)
        await export.options(id="running", queue=one_at_a_time).start(False)
        await asyncio.sleep(1)
        await export.options(id="queued", queue=one_at_a_time).start(False)
        await export.options(id="retrying").start(True)
        await approval.options(id="waiting").start()
        await asyncio.sleep(1)
        for state in ("scheduled", "queued", "running", "retrying", "waiting"):
            found = await export.find(state) + await approval.find(state)
            assert [(run.id, run.status) for run in found] == [(state, state)]
