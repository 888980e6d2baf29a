"""The suite for a Store whose server runs out of space. The fixture must have less than 100 MB of it."""

import asyncio
import random
import sys
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from coterie._core.ports import Store
from coterie._core.ports.store import Commit, Put
from coterie._core.storage.reading import pages
from coterie.errors import CoterieError, Outcome, Overloaded, Unavailable

from .suite import Suite, check, expect, expect_equal

_VALUE_BYTES = 50_000
_AT_ONCE = 16
_MAX_ROUNDS = 150


class FullStoreFixture(NamedTuple):
    """A Store with little space."""

    store: Store
    make_room: Callable[[], Awaitable[object]]
    """Frees a few megabytes of other files, if the server needs a disk even to delete."""
    reclaim: Callable[[], Awaitable[object]]
    """Does what the server needs before it reuses the space of deleted data, without restarting it."""


def _value_of(key: str) -> bytes:
    return random.Random(key).randbytes(_VALUE_BYTES)  # noqa: S311 - so that no server compresses it


async def _write(store: Store, key: str) -> CoterieError | None:
    try:
        await store.commit(Commit((Put(key, _value_of(key)),)))
    except CoterieError as error:
        return error
    return None


async def _fill(store: Store) -> dict[str, CoterieError | None]:
    """Write until several rounds of concurrent commits have met the limit. Return each commit's error."""
    results: dict[str, CoterieError | None] = {}
    for number in range(_MAX_ROUNDS):
        keys = [f"full/{number:03}-{each:02}" for each in range(_AT_ONCE)]
        results.update(zip(keys, await asyncio.gather(*(_write(store, key) for key in keys)), strict=True))
        if sum(error is not None for error in results.values()) > 2 * _AT_ONCE:
            break
    return results


@check
async def a_full_store_reports_true_outcomes_and_recovers(fixture: FullStoreFixture) -> None:
    """A full Store reports an outage with a true outcome, serves reads and deletions, and then goes on."""
    store = fixture.store
    results = await _fill(store)
    expect(any(results.values()), "the Store never became full")
    expect(not all(results.values()), "the Store was full from the start")
    stored = {each.key: each.value async for page in pages(store, "full/", size=20) for each in page}
    for key, error in results.items():
        expect(stored.get(key) in {None, _value_of(key)}, f"{key} has another value than was written")
        if error is None:
            expect(key in stored, f"{key} was acknowledged, but is not stored")
            continue
        expect(isinstance(error, Overloaded | Unavailable), f"a full Store raised {error!r}, which is final")
        if error.outcome is Outcome.NOT_APPLIED:
            expect(key not in stored, f"{key} was reported as not applied, but is stored")
    await fixture.make_room()
    for key in stored:
        await store.commit(Commit((), (key,)))
    await fixture.reclaim()
    for number in range(_AT_ONCE):
        expect_equal(await _write(store, f"again/{number}"), None, "the error of a write after the deletions")


class FullStoreSuite(Suite[FullStoreFixture]):
    """The promises of a Store whose server is full."""

    port = "full store"
    modules = (sys.modules[__name__],)
