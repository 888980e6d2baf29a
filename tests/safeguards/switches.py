"""Registers safeguards by name, and switches them off."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias

import pytest

Breaker: TypeAlias = Callable[[pytest.MonkeyPatch], None]
"""Takes a safeguard away, by replacing or wrapping whole functions. Its docstring says what is then wrong."""

_BREAKERS: dict[str, Breaker] = {}


def safeguard(name: str) -> Callable[[Breaker], Breaker]:
    """Register what takes away the safeguard `name`."""

    def register(breaker: Breaker) -> Breaker:
        assert name not in _BREAKERS, f"two safeguards are called {name!r}"
        _BREAKERS[name] = breaker
        return breaker

    return register


def switch_off(name: str) -> None:
    """Switch a safeguard off for the rest of this process. For universes and nodes, which have their own."""
    _BREAKERS[name](pytest.MonkeyPatch())


@contextmanager
def without(name: str) -> Iterator[None]:
    """Switch a safeguard off for a block."""
    with pytest.MonkeyPatch.context() as patch:
        _BREAKERS[name](patch)
        yield


@contextmanager
def fails_without(name: str) -> Iterator[None]:
    """Expect the block to fail an assertion while a safeguard is switched off."""
    with without(name), pytest.raises((AssertionError, pytest.fail.Exception)):
        yield
