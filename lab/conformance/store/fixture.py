"""What the suite needs to know about the store under test, and helpers for its checks."""

from collections.abc import Iterable
from typing import Protocol

from coterie._core.ports.guarantees import Durability, SharingScope
from coterie._core.ports.store import ChangeBatch, Check, Commit, Entry, Put, Store

from ..suite import eventually


class StoreFixture(Protocol):
    """A store with no entries and clients of it, all closed when the fixture ends."""

    @property
    def store(self) -> Store:
        """The first client."""
        ...

    async def connect(self) -> Store:
        """Return another client of the same store, or the first client if its scope is `PROCESS`."""
        ...

    async def reopen(self) -> Store:
        """Close every client and return a new one of the same data.

        Only called when the store guarantees at least `Durability.PROCESS_CRASH`.
        """
        ...


def multi_key(fixture: StoreFixture) -> bool:
    """Whether commits of several keys are promised."""
    return fixture.store.guarantees.multi_key_commit


def single_key(fixture: StoreFixture) -> bool:
    """Whether commits of several keys are refused."""
    return not fixture.store.guarantees.multi_key_commit


def durable(fixture: StoreFixture) -> bool:
    """Whether acknowledged commits outlive the clients."""
    return fixture.store.guarantees.durability >= Durability.PROCESS_CRASH


def several_clients(fixture: StoreFixture) -> bool:
    """Whether a second client is another object, which can be closed by itself."""
    return fixture.store.guarantees.scope > SharingScope.PROCESS


def lease_ttl_s(store: Store) -> float:
    """Return a short lease time, though not so short that a busy machine cannot use the lease."""
    return max(store.guarantees.min_lease_s, 0.3)


async def put(
    store: Store, key: str, value: bytes = b"", *, lease: int = 0, expect: int | None = None
) -> int:
    """Commit one put, guarded by the version `expect` if one is given, and return the revision."""
    checks = () if expect is None else (Check(key, expect),)
    return await store.commit(Commit((Put(key, value, lease),), (), checks))


async def put_all(store: Store, keys: Iterable[str], value: bytes = b"", *, lease: int = 0) -> int:
    """Put each key, in as few commits as the store allows; return the last revision."""
    guarantees = store.guarantees
    size = min(guarantees.max_commit_keys, 64) if guarantees.multi_key_commit else 1
    puts = [Put(key, value, lease) for key in keys]
    revision = 0
    for start in range(0, len(puts), size):
        revision = await store.commit(Commit(tuple(puts[start : start + size])))
    return revision


async def contents(store: Store, prefix: str = "") -> dict[str, bytes]:
    """Return the keys and values under `prefix`, from all pages of a scan and in its order."""
    found: dict[str, bytes] = {}
    after = ""
    while True:
        page = await store.scan(prefix, after=after)
        found.update((entry.key, entry.value) for entry in page.entries)
        if not page.more:
            return found
        after = page.entries[-1].key


async def view(store: Store) -> dict[str, Entry]:
    """Return all entries as of one moment, whatever is committed between two pages."""
    before: dict[str, Entry] | None = None
    while True:
        found: dict[str, Entry] = {}
        after = ""
        more = True
        pages = 0
        while more:
            page = await store.scan("", after=after)
            found.update((entry.key, entry) for entry in page.entries)
            after = page.entries[-1].key if page.entries else ""
            more = page.more
            pages += 1
        # Versions only rise, so what is the same twice was so all the time in between.
        if pages == 1 or found == before:
            return found
        before = found


async def versions(store: Store, *keys: str) -> list[int]:
    """Return the version of each key, 0 for those that are absent."""
    entries = [await store.get(key) for key in keys]
    return [0 if entry is None else entry.version for entry in entries]


async def until_gone(store: Store, key: str) -> None:
    """Wait until the entry of `key` has vanished with its lease."""

    async def gone() -> bool:
        return await store.get(key) is None

    await eventually(gone, f"the entry of {key!r} has vanished with its lease")


class Replay:
    """The state of a store, rebuilt by applying the change batches of a watch."""

    def __init__(self) -> None:
        self.state: dict[str, bytes] = {}
        self.versions: dict[str, int] = {}
        self.newest: dict[str, int] = {}
        """The latest version that was seen of each key, deletions included."""
        self.revision: int = 0
        self.snapshots: int = 0

    def apply(self, batch: ChangeBatch) -> None:
        """Bring the state up to date with `batch`."""
        if batch.snapshot:
            self.state.clear()
            self.versions.clear()
            self.snapshots += 1
        for change in batch.changes:
            self.newest[change.key] = max(change.version, self.newest.get(change.key, 0))
            if change.value is None:
                self.state.pop(change.key, None)
                self.versions.pop(change.key, None)
            else:
                self.state[change.key] = change.value
                self.versions[change.key] = change.version
        self.revision = batch.revision
