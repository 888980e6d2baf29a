"""How an app declares workflows."""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from typing import Any, Literal, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, overload

from ...errors import InvalidConfiguration
from ...kernel.declarations import Declarations
from ...kernel.retry import Retry
from ...kernel.synchronous import as_async
from ...ports.context import RunInfo
from .calls import Coro
from .failures import FailureHooks
from .outputs import Output
from .queries import Query
from .queues import Queue
from .signals import Signal
from .task import Task
from .updates import Update
from .workflow import Workflow

__all__ = ["TaskOptions", "WorkflowDeclarations"]

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")
Hook = TypeVar("Hook", bound=Callable[[BaseException, RunInfo], object])


class TaskOptions(TypedDict, total=False):
    """The options of `App.task`."""

    retry: Retry | None
    """By default, 10 attempts in about a minute. Declared errors are not retried, and outages not counted."""
    timeout_s: float | None
    """For each attempt."""
    expires: float | None
    """After how many seconds a run is dropped, if no node has begun it."""
    queue: Queue | None
    process: bool
    """Whether it runs in a worker process, which a timeout, a cancellation or the node's death kills."""
    memory_mb: int | None
    """How much memory that process may have in all, with what the program imports."""
    repeatable: bool
    """As for `step`."""
    crashed: Literal["again", "fail"]
    """Whether a run whose node has died runs `"again"`, which is the default, or fails with `NodeLost`."""
    keep_s: float | None
    """How long a run is kept after it has succeeded. With 0, it leaves no result, and its id is free at once.

    By default this is the setting `runs_s`. A run that has failed is kept for at least that long."""


class TaskDecorator(Protocol):
    """What `app.task(...)` returns."""

    @overload
    def __call__(self, function: Callable[P, Coro[R]], /) -> Task[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


class WorkflowDeclarations(Declarations):
    """The methods of an app that declare workflows."""

    @overload
    def workflow(self, function: Callable[P, Coro[R]], /) -> Workflow[P, R]: ...
    @overload
    def workflow(
        self,
        *,
        name: str = "",
        version: int = 1,
        patches: tuple[str, ...] = (),
        queue: Queue | None = None,
    ) -> Callable[[Callable[P, Coro[R]]], Workflow[P, R]]: ...
    def workflow(
        self,
        function: Any = None,
        *,
        name: str = "",
        version: int = 1,
        patches: tuple[str, ...] = (),
        queue: Queue | None = None,
    ) -> Any:
        """Declare an `async def` function as a workflow: its runs continue even if their node dies.

        The body is ordinary asyncio code without I/O: it has effects and reads data only through `step`. A
        node that takes over a run replays the body from its journal, so it must always call the same steps.

        A run keeps the `version` that it started with, and only nodes that declare that version work on it.
        So declare a new version next to the old one. For small changes, use `patches`: see `patched`.

        `queue` is the default queue of its runs.
        """

        def declare(function: Any) -> Workflow[..., Any]:
            called = name or getattr(function, "__name__", "")
            workflow = Workflow(
                called, function, version, patches, payload_hook=self.payload_hook, queue=queue
            )
            return self._declare_workflow(workflow, function)

        return declare if function is None else declare(function)

    @overload
    def task(self, function: Callable[P, Coro[R]], /) -> Task[P, R]: ...
    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(
        self,
        *,
        name: str = "",
        version: int = 1,
        former_names: tuple[str, ...] = (),
        **options: Unpack[TaskOptions],
    ) -> TaskDecorator: ...
    def task(
        self,
        function: Any = None,
        *,
        name: str = "",
        version: int = 1,
        former_names: tuple[str, ...] = (),
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Declare a durable job: once it is started, some node runs it, even if nodes die.

            run = await send_invoice.start(order.id)     # or send_invoice.sync.start(order.id)

        An `async def` runs on the event loop, and a plain `def` on a thread. A node takes a run only if it
        has a thread or a worker process for it, and runs at most 100 `async` tasks that have no queue. The
        function runs at least once; what it does through handles happens once. A task has all the methods of
        a workflow. See `TaskOptions`, and `workflow` for the other parameters.

        After renaming a task, list its `former_names`. Runs that were started under them then call it too.
        """
        if isinstance(former_names, str):
            raise InvalidConfiguration(f"former_names must be a tuple of names: ({former_names!r},)")
        if unknown := options.keys() - TaskOptions.__annotations__.keys():
            raise InvalidConfiguration(
                f"a task has no option {min(unknown)!r}",
                hint=f"there are: {', '.join(TaskOptions.__annotations__)}",
            )

        def declare(function: Any) -> Workflow[..., Any]:
            if not (called := name or getattr(function, "__name__", "")):
                raise InvalidConfiguration(
                    f"{function!r} has no name for a task",
                    hint="pass name=...; @app.every and @app.cron belong above @app.task",
                )
            task = declare_as(called, function)
            for former in former_names:
                declare_as(former, function)
            return task

        def declare_as(called: str, function: Any) -> Workflow[..., Any]:
            task: Task[..., Any] = Task(called, function, version, payload_hook=self.payload_hook, **options)
            task.errors = self.errors
            if task.job is not None:
                task.job.register(self.name)
            return self._declare_workflow(task, function)

        return declare if function is None else declare(function)

    def on_failure(self, hook: Hook, /) -> Hook:
        """Call `hook(error, run)` when a task or a workflow fails or is parked, as for an error tracker.

            app.on_failure(lambda error, run: sentry_sdk.capture_exception(error))

        It is also called for each input of a batch that fails, and for a step that has used up its attempts,
        even if the body catches the error. It is not called for attempts that are retried, for cancellations,
        or for errors that the app declares. An error from a worker process arrives as a `RemoteError` that
        has the original type and traceback as text.

        A plain `def` runs on a thread, and an `async def` or a lambda on the event loop. The run waits up to
        ten seconds for it. What it raises is logged. If the node dies, it may be called again.
        """
        self.state(FailureHooks).append(as_async(hook))
        return hook

    def _declare_workflow(self, workflow: Workflow[..., Any], function: Any) -> Workflow[..., Any]:
        update_wrapper(workflow, function, updated=() if isinstance(workflow, Task) else ("__dict__",))
        if (first := self.declared(Workflow).get(workflow.name)) is not None:
            raise InvalidConfiguration(
                f"the app {self.name!r} declares the {workflow.kind} {workflow.name!r} twice: "
                f"in {first.__module__} and in {workflow.__module__}",
                hint="give one of them another name, with name=... in its decorator",
            )
        return self.declare(workflow.kind, workflow, Workflow)

    def signal(self, name: str, tp: type[R], *, validate: Callable[[R], object] | None = None) -> Signal[R]:
        """Declare a signal: a message of type `tp` that other code can send to a run.

        `validate` sees each value before anything is stored. To refuse one, it raises an error, which the
        sender gets, or returns something false. Only from a lambda does None count as false.
        """
        return self.declare("signal", Signal(name, tp, validate))

    def update(
        self, name: str, tp: type[A], *, answer: type[R], validate: Callable[[A], object] | None = None
    ) -> Update[A, R]:
        """Declare an update: a signal of type `tp` whose sender waits until the run gives an `answer`.

        `validate` is as for `signal`.
        """
        return self.declare("signal", Update(name, tp, answer, validate), Signal)

    def query(self, name: str, tp: type[R]) -> Query[R]:
        """Declare a query: a value of type `tp`, such as progress, that a run publishes for others."""
        return self.declare("query", Query(name, tp))

    def output(self, name: str, tp: type[R]) -> Output[R]:
        """Declare an output: a stream of values of type `tp`, such as tokens, that a run's steps write."""
        return self.declare("output", Output(name, tp))

    def queue(
        self,
        name: str,
        *,
        concurrency: int = 1000,
        per_key: int | None = None,
        per_node: int | None = None,
        per_s: float | None = None,
    ) -> Queue:
        """Declare a queue for the runs of tasks and workflows.

        At most `concurrency` runs are active in the whole cluster, at most `per_key` of them share a key, and
        a node works on at most `per_node`. At most `per_s` start per second (`1 / 60` is one per minute), in
        bursts of up to `per_s`. `coterie run --queues NAME` starts a node that takes no other runs.
        """
        return self.declare("queue", Queue(name, concurrency, per_key, per_s, per_node))
