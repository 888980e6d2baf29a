"""`Split`: the declaration of maps that are sharded together. The package `splits` does the work."""

from __future__ import annotations

from ...errors import InvalidConfiguration, SplitApart
from ...kernel.declarations import checked_name

__all__ = ["Split", "apart", "tables_prefix"]


class Split:
    """Strong maps that are spread over the same databases by key. `app.split` declares one."""

    def __init__(self, name: str, until: str = "") -> None:
        if type(until) is not str:
            raise InvalidConfiguration(f"until must be text such as '/', not {until!r}")
        self.name: str = checked_name("a split", name)
        self.until: str = until
        self.maps: list[str] = []
        """The names of its maps."""

    def __repr__(self) -> str:
        return f"Split({self.name!r}, until={self.until!r})"


def apart(one: str, other: str) -> SplitApart:
    """Return the error for a transaction with two shard keys."""
    return SplitApart(
        f"a transaction uses the shard keys {one!r} and {other!r}, which may be in different databases",
        hint="give the keys the same text before the split's `until`, or use a workflow with a step for each",
    )


def tables_prefix(app: str) -> str:
    """Return where the main database keeps the routing tables of an app."""
    return f"{app}/splits/"
