"""The Store wrapper that maps use while an observer is following their operations."""

from collections.abc import Callable, Coroutine
from typing import Any

from ..kernel.operations import Operations
from ..ports.store import Commit, Entry, Page, Store, StoreGuarantees, Watch


class ObservedStore:
    """A `Store` that reports each `read` and `commit` to observers, naming the maps under `prefix`."""

    def __init__(self, inner: Store, prefix: str, operations: Operations) -> None:
        self._inner = inner
        self._prefix = prefix
        self._operations = operations
        self.scan: Callable[..., Coroutine[Any, Any, Page]] = inner.scan
        self.watch: Callable[[str], Watch] = inner.watch
        self.grant: Callable[[float], Coroutine[Any, Any, int]] = inner.grant
        self.renew: Callable[[int], Coroutine[Any, Any, None]] = inner.renew
        self.revoke: Callable[[int], Coroutine[Any, Any, None]] = inner.revoke
        self.close: Callable[[], Coroutine[Any, Any, None]] = inner.close

    @property
    def guarantees(self) -> StoreGuarantees:
        return self._inner.guarantees

    def get(self, key: str) -> Coroutine[Any, Any, Entry | None]:
        return self._get(key) if key.startswith(self._prefix) else self._inner.get(key)

    async def _get(self, key: str) -> Entry | None:
        name, _, within = key[len(self._prefix) :].partition("/")
        with self._operations.begin("read", name, within) as operation:
            operation.result = entry = await self._inner.get(key)
        return entry

    async def commit(self, commit: Commit) -> int:
        keys = (*(put.key for put in commit.puts), *commit.deletes, *(check.key for check in commit.checks))
        names = {key[len(self._prefix) :].partition("/")[0] for key in keys if key.startswith(self._prefix)}
        with self._operations.begin("commit", ", ".join(sorted(names)), commit) as operation:
            operation.result = revision = await self._inner.commit(commit)
        return revision
