"""Outputs, declared with `app.output`: streams of values that steps write, such as a model's tokens."""

from typing import TYPE_CHECKING, TypeForm

import msgspec

from ..codec import UNENCODABLE, Codec, codec_for
from ..concurrency.synchronous import Synchronous, sync_types
from ..errors import InvalidArgument, TooLarge
from ..kernel.declarations import checked_name
from ..ports.context import CURRENT
from ..runs.payloads import INLINE_BYTES
from .running_step import RunningStep


class OutputItem[R](msgspec.Struct, frozen=True):
    """A value that a step has written, or the retraction of all values that the step has written so far."""

    id: int
    """Increases with each item of the run. Pass it as `after` to continue reading from this item."""
    step: str
    """Identifies the step within the run. It is the same in each attempt."""
    value: R | None
    """The value that the step wrote, or None if this item is a retraction."""
    retracts: bool = False
    """Whether the step's attempt has failed. If so, the reader should drop earlier items with this `step`."""


class Output[R](Synchronous):
    """A stream of values that steps write while they work. `handle.read(output)` reads it."""

    def __init__(self, name: str, tp: TypeForm[R]) -> None:
        self.name: str = checked_name("an output", name)
        """The name under which it is declared."""
        self._codec: Codec[R] = codec_for(tp)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingOutput[R]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"<output {self.name}>"

    async def write(self, value: R) -> None:
        """Append a value of up to 32 KiB to the output of the run, from within a step or a task.

        This usually returns immediately. The value is stored within about 50 ms, and always before the step's
        result. Raises `TooLarge` once the run's outputs total 16 MiB. Raises `InvalidArgument` in the body of
        a workflow, in a transaction and in a worker process.
        """
        here = CURRENT.get(None)
        if here is None or not isinstance(step := here.work, RunningStep):
            raise InvalidArgument(
                f"{self.name}.write(...) can only be called in a step of a workflow, or in a task without "
                "process=True",
                hint="in the body of a workflow, write in a function that you pass to step(...)",
            )
        try:
            encoded = self._codec.encode(value)
        except UNENCODABLE as error:
            raise InvalidArgument(f"the output {self.name!r}: {error}") from error
        if len(encoded) > INLINE_BYTES:
            raise TooLarge(
                f"an item of the output {self.name!r} has {len(encoded)} bytes; the limit is {INLINE_BYTES}",
                hint="write it in parts",
            )
        await step.run.write_output(step, self.name, encoded)
