"""What `step` needs to know about workflows, starters and handles, whose modules in turn import `step`."""

from abc import ABC, abstractmethod
from typing import Any

import msgspec

from ..errors import InvalidArgument
from ..replay.commands import ResultCodec
from ..replay.definition import WorkflowDefinition
from ..runs.mailbox import SignalMessage
from ..runs.options import RunOptions
from ..runs.starting import Start


class StartableWorkflow[**P, R](WorkflowDefinition[P, R], ABC):
    """The base class of `DeclaredWorkflow`."""

    former: tuple[StartsRuns, ...] = ()
    """The same task under each of its `former_names`."""

    @abstractmethod
    def to_start(
        self,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        options: RunOptions,
        message: SignalMessage | None,
        id_: str,
        *,
        awaited: bool = False,
    ) -> Start:
        """Authorize and encode a start. If `id_` is empty, the run gets a random id."""


class RunTemplate[W: StartableWorkflow[..., Any]](msgspec.Struct, frozen=True, eq=False):
    """A start without its arguments. `handles` stores the handles of the runs."""

    declared: StartsRuns
    """The `Workflow` without options, which has the name and the annotations of its function."""
    workflow: W
    handles: ResultCodec
    options: RunOptions = RunOptions()
    message: SignalMessage | None = None

    def to_start(
        self, args: tuple[object, ...], kwargs: dict[str, object], id_: str = "", *, awaited: bool = False
    ) -> Start:
        """Authorize and encode a start. The run's id is that of the options, else `id_`, else random."""
        id_ = self.options.id or id_
        return self.workflow.to_start(args, kwargs, self.options, self.message, id_, awaited=awaited)

    @property
    def identity(self) -> tuple[object, ...]:
        """The options that say which item a run is for. The others may change between replays."""
        signal = self.message and self.message.digest
        if self.options.id or self.options.key or signal:
            return self.options.id, self.options.key, signal
        return ()

    def check_as_child(self, *, timeout_s: float | None) -> None:
        """Raise `InvalidArgument` for the options of a start or a step that a child run would ignore."""
        name = self.workflow.base
        if timeout_s is not None and self.options.timeout_s is not None:
            raise InvalidArgument(f"the child run {name!r} has timeout_s both in its options and in its step")
        if self.options.debounce_s or self.options.unique:
            raise InvalidArgument(
                f"the child run {name!r} cannot have debounce_s or unique: another start could replace it",
                hint=f"start it without waiting: step({name}.options(...).start, ...)",
            )


class StartsRuns:
    """The base class of `Workflow` and `Starter`."""

    _template: RunTemplate[StartableWorkflow[..., Any]]
    """What a start consists of, apart from its arguments."""


class RefersToRun(ABC):
    """The base class of `Handle`."""

    @property
    @abstractmethod
    def _result_codec(self) -> ResultCodec:
        """The codec for the run's result."""
