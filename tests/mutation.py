"""Makes a mutant by editing the source of a function. For universes, each of which has its own process."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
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


@contextmanager
def fails_with_mutant(function: Any, old: str, new: str) -> Iterator[None]:
    """Expect the block to fail an assertion while `function` is mutated."""
    import pytest  # Universes import this module too, and do not need pytest.

    original = function.__code__
    mutate(function, old, new)
    try:
        with pytest.raises((AssertionError, pytest.fail.Exception)):
            yield
    finally:
        function.__code__ = original
