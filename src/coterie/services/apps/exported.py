"""The service through which other apps start, poll and cancel the runs of an exported workflow."""

from __future__ import annotations

from collections.abc import Callable
from types import new_class
from typing import Any, Generic, TypeVar

import msgspec

from coterie import Workflow
from coterie._core.ports.context import principal_in
from coterie._core.ranges import DAY_S
from coterie._core.runs.history import with_result_loaded
from coterie._core.runs.state import RunRecord, Status
from coterie._ops.http.problems import internal_problem, problem_of

from ..policies import idempotent

__all__ = ["ExportedRuns", "RunReport", "service_class"]

A = TypeVar("A")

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

    @property
    def has_ended(self) -> bool:
        return self.result is not None or self.problem is not None


class ExportedRuns(Generic[A]):
    """Starts, polls and cancels the runs of a workflow. Each caller sees only its own runs."""

    _workflow: Callable[[], Workflow[..., Any]]

    @idempotent
    async def start(self, arguments: A, id: str | None = None) -> str:  # noqa: A002
        """Start a run unless one has this id, and return its id."""
        handle = await self._workflow().options(id=id).start(**_by_name(arguments))
        return handle.id

    @idempotent(by_nature=True)
    async def poll(self, id: str) -> RunReport | None:  # noqa: A002
        """Return the state of a run and its outcome, or null if there is no such run."""
        workflow = self._workflow()
        runs = workflow._definition.runs()
        stored = await runs.get(workflow.handle(id).path)
        if stored is None or not runs.may_access(workflow.name, id, principal_in(stored.run.request.context)):
            return None
        if not stored.run.has_ended:
            return RunReport(stored.run.status.value)
        return self._report_end(await with_result_loaded(runs, stored.run))

    @idempotent(by_nature=True)
    async def cancel(self, id: str, arguments: A | None = None) -> None:  # noqa: A002
        """Cancel a run. With its `arguments`, this also stops a start that has not arrived yet."""
        workflow = self._workflow()
        if arguments is not None:  # Take the id with a run that is cancelled before it is due.
            await workflow.options(id=id, after_s=_NEVER_S).start(**_by_name(arguments))
        await workflow.handle(id).cancel()

    def _report_end(self, run: RunRecord) -> RunReport:
        workflow = self._workflow()
        try:
            result = workflow._definition.result_of(run)
        except Exception as error:  # noqa: BLE001 - it is the outcome of the run
            found = problem_of(error, workflow._definition.runs().errors)
            problem = internal_problem(run.path) if found is None else found[0]
            return RunReport(run.status.value, None, msgspec.json.encode(problem).decode(), run.has_effects)
        return RunReport(
            Status.DONE.value, workflow._definition.result.encode_json(result).decode(), None, run.has_effects
        )


def service_class(
    name: str, arguments: type[object], workflow: Workflow[..., Any] | None = None
) -> type[ExportedRuns[Any]]:
    """Return the class of the service `NAME_runs`. A caller has no `workflow`, and uses only the types."""
    generic: Any = ExportedRuns

    def fill(namespace: dict[str, object]) -> None:
        namespace["__doc__"] = f"The runs of {name}, for other apps."
        namespace["_workflow"] = staticmethod(lambda: workflow)

    return new_class(f"{name.replace('-', '_')}_runs", (generic[arguments],), exec_body=fill)


def _by_name(arguments: Any) -> dict[str, object]:
    return msgspec.structs.asdict(arguments)
