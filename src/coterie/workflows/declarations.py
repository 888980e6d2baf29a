"""How an app declares workflows. The rest of the block is loaded with the first declaration."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from .. import workflows
from ..runtime.declarations import Declarations

if TYPE_CHECKING:
    from ..codec import EncryptionKeys
    from .queries import Query
    from .queues import Queue
    from .signals import Signal
    from .steps import Coro
    from .workflow import Workflow

__all__ = ["WorkflowDeclarations"]

P = ParamSpec("P")
R = TypeVar("R")


class WorkflowDeclarations(Declarations):
    """The methods of an app that declare workflows."""

    @property
    def workflows(self) -> Mapping[str, Workflow[..., Any]]:
        """The workflows, by name."""
        return self.declared(workflows.Workflow)

    @property
    def signals(self) -> Mapping[str, Signal[Any]]:
        """The signals to workflows, by name."""
        return self.declared(workflows.Signal)

    @overload
    def workflow(self, function: Callable[P, Coro[R]], /) -> Workflow[P, R]: ...
    @overload
    def workflow(
        self,
        *,
        name: str = "",
        version: int = 1,
        patches: tuple[str, ...] = (),
        encrypt: EncryptionKeys | None = None,
        queue: Queue | None = None,
    ) -> Callable[[Callable[P, Coro[R]]], Workflow[P, R]]: ...
    def workflow(
        self,
        function: Any = None,
        *,
        name: str = "",
        version: int = 1,
        patches: tuple[str, ...] = (),
        encrypt: EncryptionKeys | None = None,
        queue: Queue | None = None,
    ) -> Any:
        """Declare an `async def` function as a workflow: its runs go on until they end, whichever node dies.

        The body awaits nothing but `step`, `sleep`, `wait_for` and `gather`. It runs again from its journal
        when another node goes on with it, so it must call the same steps each time.

        A run stays with the `version` in which it began, and only nodes that declare it go on with it. So
        declare a new version beside the old one. For a small change there are `patches`: see `patched`.

        With `encrypt`, arguments, results, signals and queries are stored encrypted. With a `queue`, all runs
        wait for a place there, unless they are started in another one.
        """

        def declare(function: Any) -> Workflow[..., Any]:
            called = name or getattr(function, "__name__", "")
            return self.declare(
                "workflow",
                workflows.Workflow(called, function, version, patches, encrypt=encrypt, queue=queue),
            )

        return declare if function is None else declare(function)

    def signal(self, name: str, tp: type[R]) -> Signal[R]:
        """Declare a signal: what the rest of the program can tell a run, as a value of type `tp`."""
        return self.declare("signal", workflows.Signal(name, tp))

    def query(self, name: str, tp: type[R]) -> Query[R]:
        """Declare a query: what a run shows of itself to everybody, as a value of type `tp`."""
        return self.declare("query", workflows.Query(name, tp))

    def queue(
        self, name: str, *, concurrency: int = 1000, per_key: int | None = None, per_s: float | None = None
    ) -> Queue:
        """Declare a queue for runs of workflows, which has these limits in the whole cluster.

        Up to `concurrency` of its runs go on at the same time, up to `per_key` of them with the same key, and
        up to `per_s` begin in a second: `1 / 60` is one in a minute. `per_s` may begin at once.
        """
        return self.declare("queue", workflows.Queue(name, concurrency, per_key, per_s))
