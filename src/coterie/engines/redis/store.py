"""`Store` on Redis and Valkey."""

import math
from collections.abc import Iterator

from coterie._core.concurrency.background import collect
from coterie._core.engines.common.commits import lease_lost, range_changed, stale_token, version_conflict
from coterie._core.engines.common.feed import Feed, FeedWatch
from coterie._core.engines.common.store import BaseStore
from coterie._core.ports.run_table import is_run_key
from coterie._core.ports.store import ABSENT
from coterie.engines.api import Change, ChangeBatch, Commit, Entry, Page, StoreGuarantees
from coterie.errors import Conflict, InvalidArgument, LeaseLost, Overloaded

from . import scripts
from .client import RedisClient, Word
from .config import RedisConfig
from .follower import RedisFollower

_MAX_LEASE_US = 2**52
"""The limit of a lease's duration. Scripts add the duration to the time, and Lua is exact below 2**53."""
_TOKEN_OFFSET = 2**63
"""The offset that is added to each fencing token, so that the stored number is never negative."""
_BEYOND_UTF8 = b"\xff"

_MAX_INDEX_BYTES = 1024


class RedisStore(BaseStore):
    """A Store on Redis. Each operation is one Lua script, and the server runs scripts one at a time."""

    def __init__(
        self, client: RedisClient, follower: RedisFollower, config: RedisConfig, guarantees: StoreGuarantees
    ) -> None:
        super().__init__(guarantees)
        self.is_nearly_full: bool = False
        """Whether new runs are refused. A full server could neither claim nor cancel those that it has."""
        self._server = config.server_name
        self._run = client.run
        self._keep = config.max_kept_changes
        self.feed: Feed = Feed(self, follower.follow)
        follower.feed = self.feed

    async def _get(self, key: str) -> Entry | None:
        row = await self._run(scripts.GET, self._keep, key)
        return None if row is None else _entry(key, row)

    async def _scan(self, prefix: str, after: str, limit: int) -> Page:
        low, high = _range(prefix.encode(), after.encode())
        revision, more, rows = await self._run(scripts.SCAN, self._keep, low, high, limit + 1, 1)
        return Page(tuple(_entries(rows)), int(revision), more == b"1")

    async def _commit(self, commit: Commit) -> int:
        if self.is_nearly_full and _begins_run(commit):
            raise Overloaded(
                f"{self._server} is nearly out of memory, and keeps the rest for the runs that it has",
                hint="delete finished runs, or raise maxmemory",
            )
        script = scripts.COMMIT if _adds_data(commit) else scripts.COMMIT_WHEN_FULL
        answer = await self._run(script, self._keep, *_arguments(commit))
        if answer[0] == b"ok":
            return int(answer[1])
        raise _refusal(commit, answer)

    async def _grant(self, ttl_s: float) -> int:
        ttl_us = math.ceil(ttl_s * 1e6)
        if ttl_us >= _MAX_LEASE_US:
            raise InvalidArgument(f"a Redis lease must last less than a century, got {ttl_s} s")
        return int(await self._run(scripts.GRANT, self._keep, ttl_us))

    async def _renew(self, lease: int) -> None:
        if not await self._run(scripts.RENEW, self._keep, lease):
            raise lease_lost(lease)

    async def _revoke(self, lease: int) -> None:
        await self._run(scripts.REVOKE, self._keep, lease)

    def _watch(self, prefix: str) -> FeedWatch:
        return FeedWatch(self.feed, prefix)

    async def close(self) -> None:
        self._closed = True
        self.feed.reset_watch()

    # For the watches.

    async def snapshot(self, prefix: str) -> tuple[int, ChangeBatch]:
        """Return all entries under `prefix`, read by one script, so that no commit is shown in part."""
        self.check()
        low, high = _range(prefix.encode(), b"")
        revision, _more, rows = await self._run(scripts.SCAN, self._keep, low, high, -1, 0)
        changes = await collect(Change(entry.key, entry.value, entry.version) for entry in _entries(rows))
        return int(revision), ChangeBatch(int(revision), changes, snapshot=True)


def _begins_run(commit: Commit) -> bool:
    new = {each.key for each in commit.checks if each.version == ABSENT}
    return any(each.key in new and is_run_key(each.key) for each in commit.puts)


def _adds_data(commit: Commit) -> bool:
    """Return False for a deletion, and for a change of a run's status: only a run that ended is deleted."""
    others = [each for each in commit.puts if not is_run_key(each.key)]
    if len(others) < len(commit.puts) and not _begins_run(commit):
        return any(len(each.value) > _MAX_INDEX_BYTES for each in others)
    return bool(commit.puts)


def _range(prefix: bytes, after: bytes) -> tuple[bytes, bytes]:
    """Return the bounds for ZRANGEBYLEX of the keys that start with `prefix` and come after `after`."""
    low = b"-"
    high = b"+"
    if prefix:
        low = b"[" + prefix
        high = b"(" + prefix + _BEYOND_UTF8
    if after and after >= prefix:
        low = b"(" + after
    return low, high


def _entry(key: str, row: bytes) -> Entry:
    version, lease, value = row.split(b" ", 2)
    return Entry(key, value, int(version), int(lease))


def _entries(rows: list[bytes]) -> Iterator[Entry]:
    return (_entry(key.decode(), row) for key, row in zip(rows[::2], rows[1::2], strict=True))


def _arguments(commit: Commit) -> list[Word]:
    words: list[Word] = [
        len(commit.fences),
        len(commit.checks),
        len(commit.puts),
        len(commit.deletes),
        len(commit.ranges),
    ]
    for fence in commit.fences:
        words += (fence.name, f"{fence.token + _TOKEN_OFFSET:020}")  # As texts these compare like the tokens.
    for check in commit.checks:
        words += (check.key, check.version)
    for put in commit.puts:
        words += (put.key, put.lease, put.value)
    words += commit.deletes
    for read in commit.ranges:
        low, high = _range(read.prefix.encode(), b"")
        if read.last:
            high = b"[" + read.last.encode()
        words += (low, high, read.count)
    return words


def _refusal(commit: Commit, answer: list[bytes]) -> Conflict | LeaseLost:
    """Return the error for a commit that the script did not apply."""
    if answer[0] == b"conflict":
        key = answer[1].decode()
        found = int(answer[2])
        failed = next(check for check in commit.checks if check.key == key and check.version != found)
        return version_conflict(key, failed.version, found)
    if answer[0] == b"range":
        read = commit.ranges[int(answer[1]) - 1]
        return range_changed(read.prefix, read.count, int(answer[2]))
    if answer[0] == b"fenced":
        name = answer[1].decode()
        oldest = min(fence.token for fence in commit.fences if fence.name == name)
        return stale_token(name, oldest, int(answer[2]) - _TOKEN_OFFSET)
    return lease_lost(int(answer[1]))
