"""Registers safeguards by name, and switches them off.

A mutant that no longer fits the code breaks everything, so any test would seem to notice it. That is an error
here: at once if its parameters do not fit, and at the end of `without` if it has stumbled while it ran.
"""

import inspect
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

type Breaker = Callable[[pytest.MonkeyPatch], None]
"""Takes a safeguard away, by replacing or wrapping whole functions. Its docstring says what is then wrong."""

BREAKERS: dict[str, Breaker] = {}


class StaleMutantError(Exception):
    """A mutant does not fit the code that it replaces."""


def check_fit(original: object, replacement: Callable[..., Any]) -> None:
    """Raise unless `replacement` takes both the fewest and the most arguments that `original` takes."""
    if not (inspect.isfunction(original) or inspect.ismethod(original)):
        return
    every = inspect.signature(original).parameters.values()
    if any(each.kind is each.VAR_POSITIONAL for each in every):  # Such as a mutant that is installed again.
        return
    for given in (every, [each for each in every if each.default is each.empty]):
        positional = [each for each in given if each.kind <= each.POSITIONAL_OR_KEYWORD]
        keywords = {each.name: each for each in given if each.kind is each.KEYWORD_ONLY}
        try:
            inspect.signature(replacement, follow_wrapped=False).bind(*positional, **keywords)
        except TypeError as error:
            raise StaleMutantError(f"the mutant of {original.__qualname__}: {error}") from None


class _Patch(pytest.MonkeyPatch):
    """Checks each function that it installs, and collects the errors of the mutant's own code."""

    def __init__(self) -> None:
        super().__init__()
        self.stumbles: list[Exception] = []

    def setattr(self, target: Any, name: Any, *value: Any, **options: Any) -> None:
        if value and inspect.isfunction(value[0]):
            check_fit(getattr(target, name, None), value[0])
            value = (self._watched(value[0]),)
        super().setattr(target, name, *value, **options)

    def _watched(self, function: Callable[..., Any]) -> Callable[..., Any]:
        async def finish(coroutine: Coroutine[Any, Any, Any]) -> Any:
            with self._watching():
                return await coroutine

        @wraps(function)
        def call(*args: Any, **options: Any) -> Any:
            with self._watching():
                result = function(*args, **options)
            return finish(result) if inspect.iscoroutine(result) else result

        return call

    @contextmanager
    def _watching(self) -> Iterator[None]:
        try:
            yield
        except (AttributeError, StaleMutantError, TypeError) as error:
            if Path(traceback.extract_tb(error.__traceback__)[-1].filename).parent == Path(__file__).parent:
                self.stumbles.append(error)
            raise


def safeguard(name: str) -> Callable[[Breaker], Breaker]:
    """Register what takes away the safeguard `name`."""

    def register(breaker: Breaker) -> Breaker:
        assert name not in BREAKERS, f"two safeguards are called {name!r}"
        BREAKERS[name] = breaker
        return breaker

    return register


def switch_off(name: str) -> None:
    """Switch a safeguard off for the rest of this process. For universes and nodes, which have their own."""
    BREAKERS[name](_Patch())


@contextmanager
def without(name: str) -> Iterator[None]:
    """Switch a safeguard off for a block."""
    patch = _Patch()
    try:
        BREAKERS[name](patch)
        yield
    finally:
        patch.undo()
        if patch.stumbles:
            raise StaleMutantError(f"the mutant {name!r} has failed by itself") from patch.stumbles[0]


@contextmanager
def fails_without(name: str) -> Iterator[None]:
    """Expect the block to fail an assertion while a safeguard is switched off."""
    with without(name), pytest.raises((AssertionError, pytest.fail.Exception)):
        yield
