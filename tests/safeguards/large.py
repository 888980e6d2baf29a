"""The safeguards of large maps on rows."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coterie.state.large import block, on_rows
from coterie.state.large.on_rows import OnRows

from .switches import safeguard
from .wrapping import around


@safeguard("a writer retires after a failure")
def keep_the_writer(patch: pytest.MonkeyPatch) -> None:
    @around(patch, OnRows, "_retire")
    def only_at_first(original: Any, rows: OnRows) -> None:
        if not hasattr(rows, "_writer"):
            original(rows)


@safeguard("a counter is read at a quorum")
def count_at_one(patch: pytest.MonkeyPatch) -> None:
    @around(patch, OnRows, "write")
    def at_one(original: Any, rows: OnRows, key: str, mutate: Any, step: Any, *, durable: bool) -> Any:
        return original(rows, key, mutate, step, durable=False)


@safeguard("a process updates a key in turn")
def update_at_once(patch: pytest.MonkeyPatch) -> None:
    class NoLocks(dict[str, asyncio.Lock]):
        def __class_getitem__(cls, _: object) -> type:
            return cls

        def setdefault(self, _key: str, lock: asyncio.Lock) -> asyncio.Lock:
            return lock

    patch.setattr(block, "WeakValueDictionary", NoLocks)


@safeguard("a late batch brings its tombstone")
def send_as_recorded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(on_rows, "missed_resets", lambda *_: ())
