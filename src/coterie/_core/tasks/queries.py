"""Queries, declared with `app.query`: values that a run publishes about itself."""

from functools import partial
from typing import TYPE_CHECKING, TypeForm

from ..codec import UNENCODABLE, Codec, codec_for
from ..concurrency.synchronous import Synchronous, sync_types
from ..effects import recorded
from ..errors import InvalidArgument
from ..kernel.declarations import checked_name
from ..replay.body import body_here
from .steps import step_here

_MAX_BYTES = 32 * 1024


class Query[R](Synchronous):
    """A value that runs publish, such as their progress. `await handle.query(progress)` reads it."""

    def __init__(self, name: str, tp: TypeForm[R]) -> None:
        self.name: str = checked_name("a query", name)
        """The name under which it is declared."""
        self._codec: Codec[R] = codec_for(tp)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingQuery[R]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"<query {self.name}>"

    def set(self, value: R) -> None:
        """Set the answer from the body of a workflow. It is stored before the next step starts."""
        body_here(f"{self.name}.set(...)").answers[self.name] = self._encode(value)

    async def report(self, value: R) -> None:
        """Set the answer from inside a step, and store it now. That costs one commit."""
        step = step_here(f"{self.name}.report(...)")
        await step.run.writer.report(step.key, self.name, self._encode(value))
        if step.watched is not None:
            step.watched.note_progress()

    async def _reported(self) -> R | None:
        """Return the value that the running step last reported, even in an earlier attempt on any node.

        A long step can use this to continue where it left off. Values set by other steps or by the body are
        ignored.
        """
        step = step_here(f"{self.name}.reported()")
        read = partial(step.run.writer.reported, step.key, self.name)
        answer = await recorded(f"reported {self.name}", read, bytes | None)
        return None if answer is None else self._codec.decode(answer)

    def _encode(self, value: R) -> bytes:
        try:
            encoded = self._codec.encode(value)
        except UNENCODABLE as error:
            raise InvalidArgument(f"the query {self.name!r}: {error}") from error
        if len(encoded) > _MAX_BYTES:
            raise InvalidArgument(
                f"the query {self.name!r} cannot hold {len(encoded)} bytes: the limit is {_MAX_BYTES}",
                hint="publish a part of it, or a summary",
            )
        return encoded
