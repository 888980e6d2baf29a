"""The service through which other apps start, poll, retry and cancel the runs of an exported workflow."""

import logging
from collections.abc import Callable
from types import new_class
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie import Workflow
from coterie._core.codec import UNENCODABLE
from coterie._core.effects.error_registry import mark_confidential
from coterie._core.ports.context import principal_in
from coterie._core.ranges import DAY_S
from coterie._core.runs.client import Runs
from coterie._core.runs.history import with_result_loaded
from coterie._core.runs.stalls import read_stalls
from coterie._core.runs.state import RunRecord, Status, StoredRun
from coterie._core.tasks.child_links import may_have_acted, was_undone
from coterie._core.tasks.recovery import needs_restart, retry_for_remote_parent
from coterie._core.tasks.running_step import key_of_task
from coterie._core.tasks.workflow import start_for_remote_parent
from coterie._ops.http.problems import internal_problem, problem_of
from coterie.errors import Conflict, CorruptData, InvalidArgument, Outcome, Unavailable

from ..policies import idempotent

_log = logging.getLogger("coterie.workflows")

RUNS_SUFFIX = "_runs"
"""Follows the name of a workflow in the name of its service."""
_LONG_WAIT_S = 60.0
_NEVER_S = 3650 * DAY_S


class RunReport(msgspec.Struct, frozen=True):
    """What another app may know about a run. A run that has ended has either a `result` or a `problem`."""

    status: str
    result: str | None = None
    """The result, in JSON."""
    problem: str | None = None
    """The problem details of the run's error, in JSON."""
    has_effects: bool = False
    """Whether the run has ended without undoing everything."""
    was_undone: bool = False
    """Whether the run has ended without an effect, and no retry can give it one."""
    is_stalled: bool = False
    """Whether the run has waited for over a minute without using attempts."""
    step_key: str = ""
    """The idempotency key of a task that has ended, which the undo of the caller's step needs."""
    retries: int = 0
    """How often a run that has not succeeded had been retried."""
    needs_restart: bool = False
    """Whether such a run can only be started over, which repeats its effects."""

    @property
    def obstacle(self) -> str:
        """Why the run's outcome will not come without an operator, in words that follow the run's name."""
        if self.status == Status.PARKED:
            return "is parked, and only that app's team can retry or cancel it"
        if self.is_stalled:
            return "waits for something in that app, which its `coterie doctor` names"
        if self.status == Status.DONE and self.result is None:
            return "has succeeded, but that app cannot read its result"
        return ""

    @property
    def has_ended(self) -> bool:
        return self.result is not None or self.problem is not None


class ExportedRuns[A]:
    """Starts, polls, retries and cancels the runs of a workflow. Each caller sees only its own runs."""

    _workflow: Callable[[], Workflow[..., Any]]

    @idempotent
    async def start(self, arguments: A, id: str | None = None) -> str:  # noqa: A002
        """Start a run unless one has this id, and return its id."""
        handle = await self._workflow().options(id=id).start(**_by_name(arguments))
        return handle.id

    @idempotent
    async def start_step(self, arguments: A, id: str, undoes: str = "") -> None:  # noqa: A002
        """Start a run as a step of the caller's workflow. An undo passes the idempotency key of its step."""
        await start_for_remote_parent(self._workflow().options(id=id), _by_name(arguments), undoes)

    @idempotent(by_nature=True)
    async def retry(self, id: str, retries: int, restart: bool = False) -> None:  # noqa: A002
        """Continue a step's run that has not succeeded. With its reported `retries`, this counts once."""
        if stored := await self._find(id):
            runs = self._workflow()._definition.runs()
            try:
                await retry_for_remote_parent(runs, stored.run.path, retries, restart=restart)
            except Conflict as refusal:  # The reason may name what the caller must not see.
                _log.warning("cannot retry the run %s for another app: %s", stored.run.path, refusal)

    @idempotent(by_nature=True)
    async def poll(self, id: str) -> RunReport | None:  # noqa: A002
        """Return the state of a run and its outcome, or null if there is no such run."""
        definition = self._workflow()._definition
        runs = definition.runs()
        stored = await self._find(id)
        if stored is None:
            return None
        if not stored.run.has_ended:
            stalls = await read_stalls(runs, stored.run)
            is_stalled = bool(stalls) and runs.clock.time() - stalls[0].stall.since > _LONG_WAIT_S
            return RunReport(stored.run.status.value, is_stalled=is_stalled)
        if stored.run.status is Status.DONE:
            report = RunReport(Status.DONE.value, await self._result(runs, stored.run), has_effects=True)
        else:
            report = await self._report_failure(runs, stored)
        return report if definition.has_body else replace(report, step_key=key_of_task(runs.keys, stored.run))

    @idempotent(by_nature=True)
    async def cancel(self, id: str, arguments: A | None = None) -> None:  # noqa: A002
        """Cancel a run. With its `arguments`, this also stops a start that has not arrived yet."""
        workflow = self._workflow()
        if arguments is not None:  # Take the id with a run that is cancelled before it is due.
            await workflow.options(id=id, after_s=_NEVER_S).start(**_by_name(arguments))
        await workflow.handle(id).cancel()

    async def _find(self, id_: str) -> StoredRun | None:
        """Return a run, if the caller has started it."""
        workflow = self._workflow()
        runs = workflow._definition.runs()
        stored = await runs.get(workflow.handle(id_).path)
        if stored and runs.may_access(workflow.name, id_, principal_in(stored.run.request.context)):
            return stored
        return None

    async def _result(self, runs: Runs, run: RunRecord) -> str:
        """Return the result in JSON. If this node cannot read it, the caller must wait for one that can."""
        definition = self._workflow()._definition
        try:
            result = definition.result_of(await with_result_loaded(runs, run))
            return definition.result.encode_json(result).decode()
        except (InvalidArgument, CorruptData, *UNENCODABLE) as error:
            _log.warning("cannot read the result of the run %s for another app: %s", run.path, error)
            unreadable = Unavailable(
                f"the run {run.path} has succeeded, but this node cannot read its result",
                hint="the exporting app's log has the reason; a new field of a result needs a default",
                outcome=Outcome.NOT_APPLIED,
            )
            raise mark_confidential(unreadable, is_secret=False) from None

    async def _report_failure(self, runs: Runs, stored: StoredRun) -> RunReport:
        run = stored.run
        found = None
        try:
            self._workflow()._definition.result_of(run)
        except Exception as error:  # noqa: BLE001 - it is the outcome of the run
            found = problem_of(error, runs.errors)
        problem = internal_problem(run.path) if found is None else found[0]
        return RunReport(
            run.status.value,
            problem=msgspec.json.encode(problem).decode(),
            has_effects=await may_have_acted(runs, run),
            was_undone=await was_undone(runs, run),
            retries=run.progress.retries,
            needs_restart=run.is_child and await needs_restart(runs, stored),
        )


def service_class(
    name: str, arguments: type[object], workflow: Workflow[..., Any] | None = None
) -> type[ExportedRuns[Any]]:
    """Return the class of the service `NAME_runs`. A caller has no `workflow`, and uses only the types."""
    generic: Any = ExportedRuns

    def fill(namespace: dict[str, object]) -> None:
        namespace["__doc__"] = f"The runs of {name}, for other apps."
        namespace["_workflow"] = staticmethod(lambda: workflow)

    return new_class(f"{name.replace('-', '_')}{RUNS_SUFFIX}", (generic[arguments],), exec_body=fill)


def _by_name(arguments: Any) -> dict[str, object]:
    return msgspec.structs.asdict(arguments)
