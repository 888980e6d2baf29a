"""`app.query`: what a run says of itself, to everybody who wants to know."""

from __future__ import annotations

from typing import Generic, TypeVar

from ..codec import UNENCODABLE, Codec, codec_for
from ..errors import InvalidArgument
from ..runtime import checked_name
from .steps import body_here

__all__ = ["Query"]

R = TypeVar("R")
_MOST_BYTES = 32 * 1024


class Query(Generic[R]):
    """What runs show of themselves, such as their progress: `await handle.query(progress)` reads it."""

    def __init__(self, name: str, tp: type[R]) -> None:
        self.name: str = checked_name("a query", name)
        self.codec: Codec[R] = codec_for(tp)

    def __repr__(self) -> str:
        return f"<query {self.name}>"

    def set(self, value: R) -> None:
        """Show `value` from now on. For the body of a workflow: it is stored before the next step begins."""
        body = body_here(f"{self.name}.set(...)")
        try:
            encoded = self.codec.encode(self.codec.validate(value))
        except UNENCODABLE as error:
            raise InvalidArgument(f"the query {self.name!r}: {error}") from error
        if len(encoded) > _MOST_BYTES:
            raise InvalidArgument(
                f"the query {self.name!r} cannot show {len(encoded)} bytes: the limit is {_MOST_BYTES}",
                hint="show a part of it, or a summary",
            )
        body.said[self.name] = encoded
