"""`app.signal`: messages to runs that are in progress."""

from __future__ import annotations

from typing import Generic, TypeVar

from ...errors import InvalidArgument
from ...kernel import checked_name
from ...ports.codec import UNENCODABLE, Codec, codec_for

__all__ = ["Signal"]

R = TypeVar("R")


class Signal(Generic[R]):
    """A kind of message to runs of workflows: `await handle.signal(approved, True)`."""

    def __init__(self, name: str, tp: type[R]) -> None:
        self.name: str = checked_name("a signal", name)
        self.codec: Codec[R] = codec_for(tp)

    def __repr__(self) -> str:
        return f"<signal {self.name}>"

    def encode(self, value: R) -> bytes:
        """Encode `value`; raise `InvalidArgument` if it has the wrong type."""
        try:
            return self.codec.encode(self.codec.validate(value))
        except UNENCODABLE as error:
            raise InvalidArgument(f"the signal {self.name!r}: {error}") from error
