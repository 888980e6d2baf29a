"""The limits that single keys of a queue have been given while the app runs.

Each key has its own entry, which a claim reads when it comes to that key. So no node has to know them all,
and a change holds for every later claim. The entries are JSON, so that SQL can read them.
"""

from contextlib import suppress
from functools import partial

import msgspec

from ..effects import begin_step, recorded
from ..errors import Conflict, InvalidArgument
from ..ports.context import acting
from ..ports.store import Check, Commit, Entry, Put, version_of
from ..storage.contention import Attempts
from ..storage.names import quoted, unquoted
from .client import Runs
from .options import check_key
from .queues import KeyLimits, KeysOfQueues, Queue
from .table_storage import TableStorage

_decode = msgspec.json.Decoder(KeyLimits).decode
_NONE = KeyLimits()


def _limits_in(entry: Entry | None) -> KeyLimits:
    return _NONE if entry is None else _decode(entry.value)


async def read_key_limits(runs: Runs, queue: str, key: str) -> KeyLimits:
    """Return the limits of one key."""
    return _limits_in(await runs.store.get(runs.keys.key_limits(queue) + quoted(key)))


async def list_key_limits(runs: Runs, queue: str, *, after: str = "", limit: int) -> dict[str, KeyLimits]:
    """Return up to `limit` keys that have limits of their own, beginning after the key `after`."""
    prefix = runs.keys.key_limits(queue)
    page = await runs.store.scan(prefix, after=after and prefix + quoted(after), limit=limit)
    return {unquoted(entry.key.removeprefix(prefix)): _limits_in(entry) for entry in page.entries}


async def check_enforceable(runs: Runs, what: str) -> None:
    """Raise `Conflict` if the engine's claims would ignore the limit `what`."""
    if isinstance(runs.storage, TableStorage) and not await runs.storage.table.has_key_limits():
        raise Conflict(f"{what} needs newer tables in the engine", hint="run `coterie migrate TARGET`")


class StoredKeyLimits(KeysOfQueues):
    """Implements the methods of `Queue`."""

    def __init__(self, runs: Runs) -> None:
        self._runs = runs

    def _check(self, queue: Queue, key: str) -> None:
        if self._runs.queues.get(queue.name) is not queue:
            raise InvalidArgument(f"{queue!r} is not declared by the running app")
        check_key(key)

    async def read(self, queue: Queue, key: str) -> KeyLimits:
        self._check(queue, key)
        read = partial(read_key_limits, self._runs, queue.name, key)
        return await recorded(f"the limits of a key in {queue.name}", read, KeyLimits, key)

    async def change(self, queue: Queue, key: str, **changes: float | None) -> None:
        self._check(queue, key)
        runs = self._runs
        stored_at = runs.keys.key_limits(queue.name) + quoted(key)
        if any(changes.values()):
            await check_enforceable(runs, "a limit or a pause for one key")
        async with begin_step(f"change a key in {queue.name}", key, changes) as step:
            if step.record is not None:
                return
            async for _ in Attempts(runs.entropy):
                entry = await runs.store.get(stored_at)
                limits = msgspec.structs.replace(_limits_in(entry), **changes)
                commit = self._commit_of(queue.name, key, limits, Check(stored_at, version_of(entry)))
                with suppress(Conflict):
                    await acting(step.commit(commit, runs.store.commit))
                    runs.hints.announce_free_slot(queue.name)
                    return
        raise Conflict(
            f"cannot change the key {key!r} of the queue {queue.name!r}: too many concurrent changes"
        )

    def _commit_of(self, queue: str, key: str, limits: KeyLimits, unchanged: Check) -> Commit:
        puts = []
        if isinstance(self._runs.storage, TableStorage) and not limits.paused:
            puts.append(Put(self._runs.keys.changed_keys(queue) + quoted(key), b""))
        if limits == _NONE:
            return Commit(tuple(puts), (unchanged.key,), (unchanged,))
        return Commit((Put(unchanged.key, msgspec.json.encode(limits)), *puts), checks=(unchanged,))
