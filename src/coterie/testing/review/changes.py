"""Describes a change between two versions of an app, and whether a rolling upgrade tolerates it."""

import enum
from collections.abc import Iterator

import msgspec
from msgspec import inspect

from coterie._core.codec import parts

from .type_changes import unreadable


class Compatibility(enum.StrEnum):
    """Whether a change is safe while old and new nodes run side by side."""

    COMPATIBLE = "compatible"
    TWO_STEPS = "two steps"
    """The change is safe only if it is split over two releases."""
    BREAKS = "breaks"
    """The new version cannot read what the old one has written."""


class DeclarationChange(msgspec.Struct, frozen=True):
    """A difference between the declarations of two versions."""

    verdict: Compatibility
    what: str
    """What has changed: `Shop.buy(count)` or `the map 'stock'`."""
    reason: str


def changes_of_type(
    what: str, old: inspect.Type, new: inspect.Type, further: str = ""
) -> Iterator[DeclarationChange]:
    for problem in unreadable(new, old):
        hint = "declare a new one beside it, and copy the data"
        yield DeclarationChange(
            Compatibility.BREAKS,
            what,
            f"the new version cannot read what the old one writes: {problem}; {hint}",
        )
        return
    for problem in unreadable(old, new):
        hint = "first release a version that can read it and does not write it yet"
        yield DeclarationChange(
            Compatibility.TWO_STEPS,
            what,
            f"the old version cannot read what the new one may write: {problem}; {hint}",
        )
        return
    if outline(old) != outline(new):
        reason = f"its type has changed, and each version reads what the other writes{further}"
        yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)


def outline(info: inspect.Type) -> list[tuple[str, str]]:
    """Return the kind and encoded name of each component of a type, for detecting any change to it."""
    return [(type(part).__name__, getattr(part, "encode_name", "")) for part in parts(info, in_models=True)]
