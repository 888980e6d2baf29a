"""`OnStore`: keeps each key of a large map in one entry of the Store."""

from coterie._core.effects.steps import Step
from coterie._core.ports.store import Check, Commit, Put, Store, version_of
from coterie.errors import Conflict

from ..crdt import EMPTY, CrdtEntries, VersionVector, collect
from ..merged.state.changes import Mutator

_WRITER = 1
"""The only writer id. The Store serializes updates, so none are concurrent and no tombstones are needed."""


class OnStore:
    """The large-map backend that uses the Store. Every read is fresh, and every write is durable."""

    place = "the Store"

    def __init__(self, store: Store) -> None:
        self._store = store

    async def read(self, key: str, *, fresh: bool) -> CrdtEntries:
        """Return the entries of a key."""
        entry = await self._store.get(key)
        return EMPTY if entry is None else CrdtEntries.decode(entry.value)

    async def write(self, key: str, mutate: Mutator, step: Step, *, durable: bool) -> CrdtEntries:
        """Change a key, in one commit with the record of `step`."""
        while True:
            entry = await self._store.get(key)
            before = EMPTY if entry is None else CrdtEntries.decode(entry.value)
            dot = _WRITER, 1 + max((each[2] for each in before), default=0)
            delta, after = mutate(before, dot)
            if delta is None and not step.keeps_answers:
                return after
            _, after = collect(after, dot, VersionVector([dot]))
            encoded = after.encode()
            checks = (Check(key, version_of(entry)),)
            commit = Commit((Put(key, encoded),), (), checks) if after else Commit((), (key,), checks)
            try:
                await step.commit(commit, self._store.commit, encoded)
            except Conflict as error:
                if type(error) is not Conflict:
                    raise
            else:
                return after

    async def finish(self, key: str, answer: bytes) -> CrdtEntries:
        """Return the entries that a step has recorded."""
        return CrdtEntries.decode(answer)
