"""`RemoteWorkflow`: a workflow or a task of another app, which this app can start and wait for."""

import asyncio
import inspect
import logging
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, cast

import msgspec
from msgspec.structs import replace

from coterie._core.codec.annotations import set_annotations, signature_of
from coterie._core.codec.values import Codec
from coterie._core.concurrency.deadlines import deadline
from coterie._core.concurrency.synchronous import Synchronous
from coterie._core.effects.outages import is_outage
from coterie._core.effects.stalls import blockage
from coterie._core.effects.steps import parked_if_durable, recorded, within_scope
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.remote_methods import describe_with
from coterie._core.maps.staged import StagedForms
from coterie._core.replay.commands import Arguments, Coro
from coterie._core.replay.definition import WorkflowDefinition
from coterie._core.runs.causes import Cause
from coterie._core.runs.remote_waits import END_SUFFIX, describe_remote_run, end_in
from coterie._core.runs.watching import in_time
from coterie._core.tasks.running_step import RunningStep, StepKind, mark_without_effect
from coterie.errors import CoterieError, DeadlineExceeded, InvalidArgument, NotFound, RemoteError

from .. import sync_types
from ..spec import UnreadableResult
from .child import RemoteChild, poll_pause_s
from .exported import ExportedRuns, RunReport
from .messages import failure_of, read_problem
from .route import explained
from .transport import NEEDS_OPERATOR

_log = logging.getLogger("coterie.workflows")

_UNDECLARED_HINT = "that app's `coterie runs show` has the details"


class _Provided[R](NamedTuple):
    """How to reach a workflow of the app `provider`, and how to read what it sends."""

    caller: Declarations
    provider: str
    definition: WorkflowDefinition[..., R]
    runs: ExportedRuns[Any]
    """The client of the provider's service."""
    given: type[msgspec.Struct]
    """The type of the arguments that are sent."""

    def describe(self, id_: str) -> str:
        return describe_remote_run(self.provider, f"{self.definition.name}/{id_}")

    def arguments(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Check the arguments of a call, and leave out those for which the provider's defaults apply."""
        checked = self.definition.arguments.decode(self.definition.encode_call(args, kwargs))
        names = (*self.given.__struct_fields__[: len(args)], *kwargs)
        return self.given(**{name: getattr(checked, name) for name in names})

    def result(self, id_: str, text: str) -> R:
        try:
            return self.definition.result.decode_json(text, strict=False)
        except InvalidArgument as error:
            message = f"the result of {self.describe(id_)} is {error.message}"
            unreadable = UnreadableResult(message, hint="copy the signature from that app")
            raise parked_if_durable(unreadable) from None

    def error(self, id_: str, report: RunReport) -> Exception:
        problem = read_problem(report.problem or "")
        if problem is None:
            return RemoteError(f"{self.describe(id_)} has failed")
        errors = self.caller._errors
        problem = explained(problem, self.provider, f"the run {self.definition.name}/{id_}", errors)
        if problem.code == "internal":
            detail = f"{self.describe(id_)} failed with an error that it does not declare"
            problem = replace(problem, detail=detail, hint=_UNDECLARED_HINT)
        return errors.from_failure(failure_of(problem, errors))


class RemoteHandle[R](Synchronous):
    """A reference to a run of another app. Only the app that has started the run can use it."""

    def __init__(self, provided: _Provided[R], id_: str) -> None:
        """Only Coterie calls this constructor."""
        self.id: str = id_
        """The id of the run in the other app."""
        self._presence = provided.caller._presence
        self._provided = provided

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingRemoteHandle[R]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"<{self._provided.describe(self.id)}>"

    async def result(self, *, timeout_s: float | timedelta | None = None) -> R:
        """Poll until the run has ended, and return its result.

        Raises the run's error if both apps declare it, `Cancelled`, `TimedOut`, `NotFound` if there is no
        such run, and otherwise `RemoteError`. The wait continues while the run is parked or the other app is
        down, and ends only at the caller's deadline. The run then continues.

        Args:
            timeout_s: The most seconds to wait, as with `deadline`. Then this raises `DeadlineExceeded`, and
                the run continues.
        """
        if timeout_s is not None:
            with deadline(timeout_s):
                return await self.result()
        name = self._provided.describe(self.id)
        report = await recorded(
            f"result of {name}",
            lambda: in_time(self._wait_for_end(), f"the deadline passed while waiting for {name}"),
            RunReport,
            answers=(DeadlineExceeded,),
            is_final=lambda report: report.result is not None,
        )
        if report.result is None:
            raise self._provided.error(self.id, report)
        return self._provided.result(self.id, report.result)

    async def status(self) -> str:
        """Return the status of the run, such as `"running"`, `"parked"` or `"done"`. Raises `NotFound`."""
        report = await recorded(f"status of {self._provided.describe(self.id)}", self._poll, RunReport)
        return report.status

    async def cancel(self) -> None:
        """Cancel the run, as `Handle.cancel` does. Raises `Conflict` if it has reached its pivot."""
        await self._provided.runs.cancel(self.id)

    async def _poll(self) -> RunReport:
        try:
            with within_scope(None):  # Only the last report belongs into the caller's journal.
                report = await self._provided.runs.poll(self.id)
        except NEEDS_OPERATOR as error:
            raise parked_if_durable(error) from None
        if report is None:
            raise NotFound(
                f"{self._provided.describe(self.id)} does not exist, or was not started by this app"
            )
        return report

    async def _wait_for_end(self) -> RunReport:
        time = asyncio.get_running_loop().time
        began = time()
        name = self._provided.describe(self.id)
        app = f"the app {self._provided.provider!r}"
        has_warned = False
        with blockage() as blocked:
            while True:
                try:
                    report = await self._poll()
                except CoterieError as error:
                    if not is_outage(error):
                        raise
                    blocked.set(app, str(error))
                    if not has_warned:
                        has_warned = True
                        _log.warning("this call is still waiting for %s: %s", name, error)
                else:
                    if report.has_ended:
                        return report
                    if report.obstacle:
                        blocked.set(f"the operators of {app}", f"{name} {report.obstacle}")
                    else:
                        blocked.clear()
                await asyncio.sleep(poll_pause_s(time() - began))


class RemoteWorkflow[**P, R](StepKind, Synchronous):
    """A workflow or a task of another app. See `remote_workflow`."""

    _is_a_run = True

    def __init__(
        self,
        function: Callable[P, Coro[R]],
        caller: Declarations,
        provider: str,
        connect: Callable[[str, type[object]], ExportedRuns[Any]],
    ) -> None:
        """Only Coterie calls this constructor."""
        definition = WorkflowDefinition(function.__name__, function)
        self.name: str = definition.name
        """The workflow's name in the other app."""
        self._presence = caller._presence
        self.__name__: str = function.__name__
        self.__qualname__: str = f"{provider}.{function.__name__}"
        self.__doc__ = function.__doc__
        self.__signature__: inspect.Signature = signature_of(function)
        set_annotations(self, {"return": definition.result.type})
        given = _with_optional_fields(definition.arguments.type)
        self._provided = _Provided(caller, provider, definition, connect(definition.name, given), given)
        caller.state(StagedForms)[self.start] = self._refuse_in_transaction

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingRemoteWorkflow[P, R]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"<remote workflow {self.__qualname__}>"

    @inspect.markcoroutinefunction
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coro[R]:
        """Start a run and wait for its result. When used as a step, the run is a child of the caller."""
        return self._run(*args, **kwargs)

    async def _run(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        handle = await self.start(*args, **kwargs)
        return await handle.result()

    async def start(self, /, *args: P.args, **kwargs: P.kwargs) -> RemoteHandle[R]:
        """Start a run, and return its handle. The run continues whatever becomes of the caller.

        A task, a step or a handler starts the run once. Other code can use `idempotency_key` for that.
        """
        return self.handle(await self._provided.runs.start(self._provided.arguments(args, kwargs)))

    def _refuse_in_transaction(self, /, *_args: object, **_kwargs: object) -> NoReturn:
        raise InvalidArgument(
            f"{self.__name__}.sync.start was called inside atomic(), but a run in the app "
            f"{self._provided.provider!r} cannot be rolled back",
            hint="call it outside atomic(), or in a task that you start here",
        )

    def handle(self, id: str) -> RemoteHandle[R]:  # noqa: A002
        """Return the handle of a run that this app has started."""
        return RemoteHandle(self._provided, id)

    # The interface `StepKind`.

    def _remote_run(self, step_id: str) -> str:
        return self._provided.describe(step_id)

    async def _attempt(self, step: RunningStep, given: Arguments) -> R:
        report = await self._child(step, given).run()
        if report.result is not None:
            return self._provided.result(step.id, report.result)
        error = self._provided.error(step.id, report)
        raise mark_without_effect(error) if report.was_undone else error

    async def _settle(self, step: RunningStep, cause: Cause) -> bool:
        step.detach()
        try:
            child = self._child(step, step.call.arguments.read())
        except InvalidArgument:  # So nothing was sent.
            return False
        return await child.settle()

    async def _key_of_task(self, step: RunningStep) -> str:
        return end_in(await step.run.writer.get(step.key + END_SUFFIX)).step_key

    def _child(self, step: RunningStep, given: Arguments) -> RemoteChild:
        arguments = self._provided.arguments(given.positional, given.keywords)
        return RemoteChild(
            step,
            self._provided.runs,
            arguments,
            provider=self._provided.provider,
            name=self._remote_run(step.id),
        )


def _with_optional_fields(arguments: type[msgspec.Struct]) -> type[msgspec.Struct]:
    """Return a copy of a struct in which any field may be omitted."""
    fields: list[Any] = [(each.name, each.type, msgspec.UNSET) for each in msgspec.structs.fields(arguments)]
    return msgspec.defstruct(arguments.__name__, fields, kw_only=True)


class _HandleCodec(NamedTuple):
    """Stores the result of a step that starts a remote run, as the id of that run."""

    workflow: RemoteWorkflow[..., object]
    type: object = RemoteHandle

    def encode(self, handle: RemoteHandle[object]) -> bytes:
        return msgspec.msgpack.encode(handle.id)

    def decode(self, encoded: bytes) -> RemoteHandle[object]:
        return self.workflow.handle(msgspec.msgpack.decode(encoded, type=str))


class _AsStep(NamedTuple):
    """Implements `RemoteMethod`, so that the methods of remote workflows and handles can be steps."""

    name: str
    result: Codec[Any]
    leading: tuple[object, ...] = ()


def _start_as_step(workflow: RemoteWorkflow[..., object]) -> _AsStep:
    return _AsStep(f"start {workflow.__qualname__}", cast("Codec[Any]", _HandleCodec(workflow)))


def _result_as_step(handle: RemoteHandle[object]) -> _AsStep:
    provided = handle._provided
    name = f"result of {provided.provider}.{provided.definition.name}"
    return _AsStep(name, provided.definition.result, (handle.id,))


describe_with(RemoteWorkflow.start, _start_as_step)
describe_with(RemoteHandle.result, _result_as_step)
