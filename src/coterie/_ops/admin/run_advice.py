"""Which actions a run allows. Everything that recommends an action asks `actions_for`."""

from typing import NamedTuple, Unpack

import msgspec

from coterie._core.errors import Conflict, CorruptData, NotFound
from coterie._core.kernel.runtime import Runtime
from coterie._core.replay.compatibility import Replayed
from coterie._core.replay.saga_rules import RetryElsewhere, is_ended_child
from coterie._core.runs.client import Runs, StillEnding
from coterie._core.runs.journal import read_detail
from coterie._core.runs.mailbox import read_mailbox
from coterie._core.runs.ready_queues import EXTERNAL
from coterie._core.runs.search import checked_filter, find_runs
from coterie._core.runs.stalls import find_hang, has_stalled_step, read_stalls
from coterie._core.runs.state import ENDED, RunRecord, Status
from coterie._core.tasks.block import definitions_of
from coterie._core.tasks.recovery import StoredReply, check_retry, has_acceptable_changes
from coterie._core.tasks.task import TaskDefinition
from coterie._core.telemetry.logs import redact

from .registry import query
from .runs import CELERY_MAY_RUN_ON, FilterOptions, filter_in, repaired_child, runs_of
from .timeline import Inspection, TimelineStep, inspect_run


class RunAction(msgspec.Struct, frozen=True):
    """An action that an operator can take on a run. `action` is a command of `coterie runs`."""

    action: str
    effect: str
    signal: str = ""
    option: str = ""
    """The flag that the action needs, if any: `restart`, `accept_changes` or `interrupt`."""
    wait: str = ""
    """For a signal, the id of the wait that it answers. However often it is sent, no later wait gets it."""


_ACCEPT_CHANGES = RunAction(
    "retry", "if the change of the code is harmless, accept it and continue", option="accept_changes"
)


class Advice(NamedTuple):
    """The actions that a run allows, the recommended one first, and why a plain retry would be refused."""

    actions: list[RunAction]
    retry_refusal: str | None
    see_run: str | None
    """The parent or the parked child on which the operator has to act instead."""


async def actions_for(runs: Runs, inspected: Inspection) -> Advice:
    """Return the actions that an operator can take on a run."""
    run = inspected.run
    refusal = await _retry_refusal(runs, run)
    if refusal is None:
        actions = await _ways_forward(runs, inspected)
    else:
        actions = await _alternatives_to_retry(runs, run, refusal)
    if not run.has_ended:
        actions += await _ways_out(runs, inspected)
    if refusal is None:
        return Advice(actions, None, None)
    if isinstance(refusal, RetryElsewhere):
        return Advice(actions, redact(refusal.message), refusal.path)
    return Advice(actions, redact(f"{refusal.message}; {refusal.hint}"), None)


@query("runs count")
async def recommended_action(runtime: Runtime, **options: Unpack[FilterOptions]) -> RunAction | None:
    """Return the retry or the fork that the newest matching run allows, as advice for its error group."""
    runs = runs_of(runtime)
    for run in await find_runs(runs, checked_filter(runs, filter_in(options)), limit=1):
        try:
            advice = await actions_for(runs, await inspect_run(runs, run.path))
        except NotFound, CorruptData:  # It has expired meanwhile, or this reader lacks the key.
            return None
        return next((each for each in advice.actions if each.action in {"retry", "fork"}), None)
    return None


async def _retry_refusal(
    runs: Runs, run: RunRecord, *, restart: bool = False, accept_changes: bool = False
) -> Conflict | None:
    """Return why `retry` would refuse a run, or None if it would not."""
    if run.status not in {Status.FAILED, Status.CANCELLED, Status.PARKED}:
        return None
    try:
        await check_retry(runs, run.path, restart=restart, accept_changes=accept_changes)
    except StillEnding:  # This passes in a moment, so it is no reason to fork.
        return None
    except Conflict as error:
        return error
    return None


async def _alternatives_to_retry(runs: Runs, run: RunRecord, refusal: Conflict) -> list[RunAction]:
    if isinstance(refusal, StoredReply):
        effect = "call the service again, and repeat the other effects of the failed step"
        return [RunAction("retry", effect, option="restart")]
    if is_ended_child(run):
        return []
    if await _retry_refusal(runs, run, accept_changes=True) is None:
        return [_ACCEPT_CHANGES]
    if await _retry_refusal(runs, run, restart=True) is None:
        effect = "start the step that has stopped it over, which repeats the effects that were not undone"
        return [RunAction("retry", effect, option="restart")]
    if run.has_ended and run.request.chunk is None:  # A chunk of a batch cannot be forked either.
        return [RunAction("fork", "start a new run from the beginning, which repeats all effects")]
    return []


async def _ways_forward(runs: Runs, inspected: Inspection) -> list[RunAction]:
    """Return the actions that move a run on."""
    run = inspected.run
    delay = inspected.delay
    actions = []
    may_differ = run.status is Status.PARKED and inspected.replayed.problem
    if may_differ and await has_acceptable_changes(runs, run.path):  # A plain retry would park it again.
        actions.append(_ACCEPT_CHANGES)
    elif child := await repaired_child(runs, run):
        actions.append(RunAction("retry", f"its child {child} is no longer parked, so let it continue too"))
    elif run.status in {Status.PARKED, Status.FAILED}:
        point = _retry_point(inspected) if run.status is Status.PARKED else ""
        actions.append(_retry_action(runs, run, f"fix the cause, then retry it{point}"))
    elif run.status is Status.SCHEDULED and not run.progress.began:
        actions.append(RunAction("reschedule", "run it now"))
    elif run.status is Status.RETRYING or delay is not None:
        actions.append(_retry_action(runs, run, "make the next attempt now"))
    elif run.status is Status.WAITING and await read_stalls(runs, run):
        actions.append(RunAction("retry", "ask the other app again now"))
    is_listening = run.wait.signals or run.status in {Status.RUNNING, Status.QUEUED}
    if is_listening and run.outcome.cause is None and not run.outcome.error:
        for wait, name in _waits_for_signals(inspected).items():
            actions.append(RunAction("signal", f"send it the signal {name!r}, in JSON", name, wait=wait))
    return actions


def _waits_for_signals(inspected: Inspection) -> dict[str, str]:
    """Return the names of the signals that a run waits for, by the id of the wait."""
    progress = inspected.run.progress
    return {
        f"{progress.generation}-{progress.retries}-{position}": name.removeprefix("signal ")
        for position, name in inspected.replayed.open
        if name.startswith("signal ")
    }


async def check_unanswered(runs: Runs, path: str, name: str, wait: str) -> None:
    """Raise `Conflict` unless a run is still in this wait for the signal `name`, and none is on its way."""
    # In this order, because a signal leaves the mailbox in the commit that ends its wait.
    is_on_its_way = (await read_mailbox(runs, path)).oldest(name) is not None
    if is_on_its_way or _waits_for_signals(await inspect_run(runs, path)).get(wait) != name:
        raise Conflict(
            f"this wait of {path} for {name!r} has been answered or has ended, so nothing was sent",
            hint="look at the run again",
        )


def undone_by_cancel(inspected: Inspection) -> list[str]:
    """Return the steps that a cancellation would undo, in that order. An open child undoes its own steps."""
    children = {
        each.step: None
        for each in inspected.steps
        if each.is_open and each.child and each.child_status not in ENDED
    }
    return [*(f"the steps of the child {name}" for name in children), *inspected.replayed.undo]


def open_calls(replayed: Replayed) -> str:
    """List the calls that a run is waiting for."""
    return ", ".join(name for _, name in replayed.open)


def _retry_point(inspected: Inspection) -> str:
    run, records, replayed, *_ = inspected
    if failed := [records[position].name for position in run.outcome.failed_calls if position in records]:
        return f" at {', '.join(dict.fromkeys(failed))}"
    if run.outcome.cause and replayed.undo and not replayed.open:
        return f" at undo {replayed.undo[0]}"
    if replayed.open:
        return f" at {open_calls(replayed)}"
    return ""


def _may_be_given_up(step: TimelineStep) -> bool:
    waits_here = step.state == "waits" and bool(step.child or step.failed_attempts) and not step.remote_run
    return (waits_here or step.state in {"in progress", "next"}) and not step.step.startswith("undo ")


async def _node_to_restart(runs: Runs, run: RunRecord) -> str:
    """Return the node on which code of a run hangs and cannot be stopped, or has ignored an interruption."""
    if run.status is Status.RUNNING and run.outcome.interrupting_claim > run.ownership.claims:
        return run.ownership.node
    stall = await find_hang(runs, run) if run.progress.began else None
    return (
        stall.hang.node if stall is not None and stall.hang is not None and stall.hang.needs_restart else ""
    )


async def _ways_out(runs: Runs, inspected: Inspection) -> list[RunAction]:
    """Return the actions that end an open run. If the first may not get through, `terminate` follows."""
    run = inspected.run
    terminate = RunAction("terminate", "give up, and undo nothing more")
    has_node = any(run.workflow in node.workflows for node in runs.nodes)
    is_terminating = run.status is Status.WAITING and run.outcome.error
    if run.progress.pivot or is_terminating:
        return [terminate]
    if runs.nodes and not has_node:
        cancel = RunAction("cancel", "have it cancelled as soon as a node has its code")
        return [terminate] if run.is_being_undone else [terminate, cancel]
    undo = ", ".join(undone_by_cancel(inspected))
    needs_undo = any(read_detail(record.detail).needs_undo for record in inspected.records.values())
    if needs_undo and inspected.replayed.problem and not undo:
        undo = "the steps that the code of its node still matches"
    then = f"undo {undo}" if undo else "end the run"
    # Any cancellation interrupts a task.
    has_body = not isinstance(definitions_of(runs.runtime.app).get(run.workflow), TaskDefinition)
    if node := await _node_to_restart(runs, run):
        effect = f"its code cannot be interrupted, so kill and restart the node {node}. Or {terminate.effect}"
        cancel = RunAction("cancel", f"{then}, once its code has returned or the node {node} is restarted")
        return [*([] if run.is_being_undone else [cancel]), RunAction("terminate", effect)]
    if has_body and await has_stalled_step(runs, run):
        return [
            RunAction("cancel", f"give up the step that waits, and {then}", option="interrupt"),
            terminate,
        ]
    if run.routing.pool == EXTERNAL and run.status is Status.RUNNING and not run.is_being_undone:
        return [RunAction("cancel", f"end the run. {CELERY_MAY_RUN_ON}")]
    if not run.is_being_undone:
        return [RunAction("cancel", then if undo else "end it; there is nothing to undo")]
    open_steps = [each.step for each in inspected.steps if _may_be_given_up(each)]
    if has_body and open_steps:
        effect = f"if {', '.join(open_steps)} cannot finish, give it up, and {then}"
        return [RunAction("cancel", effect, option="interrupt"), terminate]
    return [terminate]


def _retry_action(runs: Runs, run: RunRecord, effect: str) -> RunAction:
    """Return the action `retry`, with a warning if the run may be a task without a journal."""
    definition = definitions_of(runs.runtime.app).get(run.workflow)
    if run.routing.pool == EXTERNAL:
        effect += "; a plain Celery task repeats its effects"
    # A web process need not have imported every task.
    elif definition is None or (isinstance(definition, TaskDefinition) and definition.repeatable):
        effect += "; a repeatable task repeats its effects"
    return RunAction("retry", effect)
