"""The tokens of causal maps, and the results that carry them. No I/O.

A token encodes a few dots, each of which identifies one update. A replica applies changes in causal order, so
a replica that has these dots also has everything that the token's operation read or wrote (Terry and others,
Session guarantees for weakly consistent replicated data, 1994).
"""

import base64
from collections.abc import Iterable
from typing import Annotated, Literal, NamedTuple

import msgspec

from coterie import Item, MapChange
from coterie.errors import InvalidArgument

from ...crdt import Dot

_MAX_TOKEN_CHARACTERS = 4096
_decode = msgspec.msgpack.Decoder(dict[int, Annotated[int, msgspec.Meta(ge=1)]]).decode


class Seen[V](NamedTuple):
    """A value of a causal map, and the token for operations that must come after it."""

    value: V
    token: str


class SeenItem[V](Item[V], frozen=True):
    """An entry from a scan of a causal map. Its token also covers the entries before it."""

    token: str = ""


class SeenChange[V](MapChange[V], frozen=True):
    """A change from a watch of a causal map. Its token also covers the changes before it."""

    token: str = ""


def compare_tokens(a: str, b: str) -> Literal["before", "after", "equal", "concurrent"]:
    """Return the causal order of two tokens. This needs no node, and does no I/O.

    A token covers all changes to the app's causal maps that its node had when the operation ended.

    - `"before"`: `b` covers everything that `a` covers, so you can drop `a`. This does not imply that data
      changed, because a token's Log position also advances.
    - `"after"`: the same, with `a` and `b` exchanged.
    - `"equal"`: each token covers the other.
    - `"concurrent"`: neither token is known to cover the other. Pass both as `after`.

    A reported order is never wrong, unless the engine was restored in between. But ordered tokens can be
    `"concurrent"` while a node is cut off from the engine, or because a token names only the 16 processes
    that have most recently begun to write. A restarted process counts as a new one.

    Raises `InvalidArgument` if a token is malformed.
    """
    first = list(_parse(a))
    second = list(_parse(b))
    if _covers(second, first):
        return "equal" if _covers(first, second) else "before"
    return "after" if _covers(first, second) else "concurrent"


def _covers(later: list[Dot], earlier: list[Dot]) -> bool:
    """Compare two tokens. A negated writer marks a dot that its token's Log position implies."""
    known = dict(sorted((abs(writer), number) for writer, number in later))
    return all(number <= known.get(writer, 0) for writer, number in earlier if writer > 0)


class Dependencies:
    """The changes that an operation must see and, once it has run, the changes that it has seen.

    Raises `InvalidArgument` if a token in `after` is malformed.
    """

    def __init__(self, after: str | Iterable[str], *, wait_s: float, stale: bool = False) -> None:
        self.given: tuple[object, ...] = _as_tuple(after)
        """The tokens as the caller passed them, from which the simulator tracks causality."""
        self.wait_s: float = wait_s
        self.stale: bool = stale
        self.dots: list[Dot] = []
        self.advance(dot for token in self.given for dot in _parse(token))

    @property
    def token(self) -> str:
        """These dependencies encoded as a causal token, which is a URL-safe string."""
        encoded = msgspec.msgpack.encode(dict(self.dots)) if self.dots else b""
        return base64.urlsafe_b64encode(encoded).rstrip(b"=").decode()

    def include(self, token: str) -> None:
        """Add the dependencies of another token."""
        self.advance(_parse(token))

    def advance(self, new: Iterable[Dot], implied: Iterable[Dot] = ()) -> None:
        """Add the `new` dots, drop the `implied` ones, and keep only the highest dot of each writer."""
        dots = set(self.dots).difference(implied).union(new)
        highest = dict(sorted(dots))
        self.dots = list(highest.items())


def _as_tuple(after: object) -> tuple[object, ...]:
    if isinstance(after, Iterable) and not isinstance(after, (str, bytes)):
        return tuple(after)
    return (after,)


def _parse(token: object) -> Iterable[Dot]:
    try:
        if not isinstance(token, str) or len(token) > _MAX_TOKEN_CHARACTERS:
            raise ValueError
        data = base64.b64decode(token + "=" * (-len(token) % 4), b"-_", validate=True)
        return _decode(data).items() if data else ()
    except ValueError, msgspec.DecodeError:
        raise InvalidArgument(
            f"{token!r:.40} is not a token of a causal map",
            hint='pass the token exactly as an operation returned it, or use "" if there is none yet',
        ) from None
