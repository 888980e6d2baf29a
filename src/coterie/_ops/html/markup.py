"""Builds HTML and SVG elements, and escapes their content."""

import html
from collections.abc import Iterable, Iterator

_EMPTY = frozenset({"br", "input", "line", "meta", "path", "polyline", "rect"})
"""Elements that are written without an end tag when nothing is in them."""


class Markup(str):
    """A string that is already HTML, and so is not escaped again."""

    __slots__ = ()


def element(name: str, /, *children: str | Iterable[str], **attributes: str | float | None) -> Markup:
    """Return an element. Children and attributes are escaped, except for children that are `Markup`.

    Underscores in attribute names become hyphens, and a trailing underscore is dropped: `class_`,
    `aria_label`. An attribute that is None is omitted. Floats are rounded to one decimal place, which is
    enough for pixels.
    """
    start = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{_value(value)}"'
        for key, value in attributes.items()
        if value is not None
    )
    inside = "".join(_escaped(children))
    if not inside and name in _EMPTY:
        return Markup(f"<{name}{start}/>")
    return Markup(f"<{name}{start}>{inside}</{name}>")


def _value(value: str | float) -> str:
    return f"{value:.1f}".removesuffix(".0") if isinstance(value, float) else html.escape(str(value))


def _escaped(children: Iterable[str | Iterable[str]]) -> Iterator[str]:
    for child in children:
        if isinstance(child, Markup):
            yield child
        elif isinstance(child, str):
            yield html.escape(child)
        else:
            yield from _escaped(child)
