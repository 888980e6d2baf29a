"""The keys of one queue: which have the longest backlogs or limits of their own, and who holds the slots."""

import asyncio

import msgspec

from coterie._core.runs.client import Runs
from coterie._core.runs.key_limits import list_key_limits, read_key_limits
from coterie._core.runs.queues import KeyLimits
from coterie._core.runs.search import read_runs
from coterie._core.runs.stalls import read_stalls
from coterie._core.runs.state import Status
from coterie._core.storage.names import unquoted

from .runs import notes_of


class SlotHolder(msgspec.Struct, frozen=True):
    """A run that has a slot."""

    run: str
    key: str
    status: Status
    note: str


class KeyBacklog(msgspec.Struct, frozen=True):
    """The runs of one key that wait for a slot."""

    key: str
    waiting: int
    oldest_s: float
    limits: KeyLimits


class LimitedKey(msgspec.Struct, frozen=True):
    """A key that is paused, or has limits of its own."""

    key: str
    limits: KeyLimits


class QueueKeys(msgspec.Struct, frozen=True):
    """The first entries of three lists about a queue."""

    backlogs: list[KeyBacklog]
    """The longest comes first."""
    holders: list[SlotHolder]
    has_more_holders: bool
    limited: list[LimitedKey]
    after: str
    """The key after which `limited` continues, or empty if it is complete."""


async def keys_of(runs: Runs, queue: str, *, after: str = "", limit: int) -> QueueKeys:
    """Return up to `limit` entries of each list. The limited keys begin after the key `after`."""
    backlogs, holders, limited = await asyncio.gather(
        _backlogs(runs, queue, limit),
        _holders(runs, queue, limit + 1),
        list_key_limits(runs, queue, after=after, limit=limit + 1),
    )
    shown = [LimitedKey(key, limits) for key, limits in limited.items()][:limit]
    last = shown[-1].key if len(limited) > limit else ""
    return QueueKeys(backlogs, holders[:limit], len(holders) > limit, shown, last)


async def _backlogs(runs: Runs, queue: str, limit: int) -> list[KeyBacklog]:
    found = []
    for quoted_key, waiting, oldest_time in await runs.storage.key_backlogs(queue, limit):
        key = unquoted(quoted_key)
        waited_s = max(0.0, runs.clock.time() - oldest_time)
        found.append(KeyBacklog(key, waiting, waited_s, await read_key_limits(runs, queue, key)))
    return found


async def _holders(runs: Runs, queue: str, limit: int) -> list[SlotHolder]:
    records = list((await read_runs(runs, list(await runs.storage.slots(queue, limit)))).values())
    notes = await notes_of(runs, records)
    for run in records:
        if stalls := await read_stalls(runs, run):
            notes[run.path] = f"waits for {stalls[0].stall.waits_for}"
    return [SlotHolder(run.path, run.routing.key, run.status, notes[run.path]) for run in records]


def describe_key_limits(limits: KeyLimits) -> list[str]:
    """Return a phrase for each thing that a key has been given, such as `concurrency 2`."""
    phrases = ["paused"] if limits.paused else []
    if limits.concurrency is not None:
        phrases.append(f"concurrency {limits.concurrency}")
    if limits.per_s is not None:
        phrases.append(f"per_s {limits.per_s:g}")
    return phrases
