"""Makes a mutant by editing the source of a function. For universes, each of which has its own process."""

from __future__ import annotations

import inspect
import textwrap
from typing import Any


def mutate(function: Any, old: str, new: str) -> None:
    """Replace `old` by `new` in `function`. Raises `LookupError` unless it occurs there exactly once."""
    source = textwrap.dedent(inspect.getsource(function))
    if source.count(old) != 1:
        raise LookupError(f"{old!r} occurs {source.count(old)} times in {function.__qualname__}")
    defined: dict[str, Any] = {}
    exec(source.replace(old, new), function.__globals__, defined)
    mutant = defined[function.__name__]
    function.__code__ = (mutant.fget if isinstance(mutant, property) else mutant).__code__
