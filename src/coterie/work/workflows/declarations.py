"""How an app declares workflows."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import update_wrapper
from typing import Any, ParamSpec, TypeVar, overload

from ...errors import InvalidConfiguration
from ...kernel.declarations import Declarations
from ...kernel.rules import Who
from ...ports.codec import EncryptionKeys
from .queries import Query
from .queues import Queue
from .signals import Signal
from .steps import Coro
from .updates import Update
from .workflow import Workflow

__all__ = ["WorkflowDeclarations"]

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")


class WorkflowDeclarations(Declarations):
    """The methods of an app that declare workflows."""

    @property
    def workflows(self) -> Mapping[str, Workflow[..., Any]]:
        """The workflows, by name."""
        return self.declared(Workflow)

    @property
    def signals(self) -> Mapping[str, Signal[Any]]:
        """The signals to workflows, by name."""
        return self.declared(Signal)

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
        per_tenant: bool = False,
        queue: Queue | None = None,
        allow: Who | None = None,
        manage: Who | None = None,
    ) -> Callable[[Callable[P, Coro[R]]], Workflow[P, R]]: ...
    def workflow(
        self,
        function: Any = None,
        *,
        name: str = "",
        version: int = 1,
        patches: tuple[str, ...] = (),
        encrypt: EncryptionKeys | None = None,
        per_tenant: bool = False,
        queue: Queue | None = None,
        allow: Who | None = None,
        manage: Who | None = None,
    ) -> Any:
        """Declare an `async def` function as a workflow: its runs continue even if their node dies.

        The body may await only `step`, `sleep`, `wait_for` and `gather`. A node that takes over a run replays
        the body from its journal, so the body must call the same steps each time.

        A run keeps the `version` that it started with, and only nodes that declare that version work on it.
        So declare a new version next to the old one. For small changes, use `patches`: see `patched`.

        With `encrypt`, arguments, results, signals and answers to queries are stored encrypted. `queue` is
        the default queue of its runs. With `per_tenant`, each tenant has its own run ids and queue keys.

        `allow` says who may start a run. The run belongs to that principal, and its steps act for it.
        `manage` says who else may see, signal or cancel it.
        """

        def declare(function: Any) -> Workflow[..., Any]:
            called = name or getattr(function, "__name__", "")
            workflow = Workflow(
                called, function, version, patches, encrypt=encrypt, per_tenant=per_tenant, queue=queue
            )
            update_wrapper(workflow, function)
            if any(each.base == called and each.per_tenant != per_tenant for each in self.workflows.values()):
                raise InvalidConfiguration(f"all versions of the workflow {called} need the same per_tenant")
            self.restrict("start", workflow.name, getattr(function, "__coterie_allow__", allow))
            self.restrict("manage", workflow.name, manage)
            self.features.add("workflows")
            return self.declare("workflow", workflow)

        return declare if function is None else declare(function)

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

    def queue(
        self, name: str, *, concurrency: int = 1000, per_key: int | None = None, per_s: float | None = None
    ) -> Queue:
        """Declare a queue for runs of workflows. Its limits apply to the whole cluster.

        At most `concurrency` runs are active at a time, and at most `per_key` of them share a key. At most
        `per_s` start per second (`1 / 60` is one per minute), in bursts of up to `per_s`.
        """
        return self.declare("queue", Queue(name, concurrency, per_key, per_s))
