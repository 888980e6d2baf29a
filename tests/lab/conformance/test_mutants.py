"""The suites pass on correct stand-ins, and a named check catches each broken store."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from lab.conformance import LogFixture, LogSuite, StoreFixture, StoreSuite, Violation, run_check
from msgspec.structs import replace
from virtual import virtual

from coterie._core.ports.store import Commit, Put

from .standin import DiskLog, DiskLogs, DiskStore, DiskStores

pytestmark = pytest.mark.ci

STORE_CHECKS = {check.name: check for check in StoreSuite().checks()}
LOG_CHECKS = {check.name: check for check in LogSuite().checks()}


@asynccontextmanager
async def disk_store(client: type[DiskStore]) -> AsyncIterator[StoreFixture]:
    clients = DiskStores(client)
    yield clients
    await clients.close()


@asynccontextmanager
async def disk_log(client: type[DiskLog]) -> AsyncIterator[LogFixture]:
    clients = DiskLogs(client)
    yield clients
    await clients.close()


class NoChecks(DiskStore):
    """Checks are not looked at."""

    caught_by = "a_stale_check_refuses_the_commit"

    def _check(self, commit: Commit) -> None:
        super()._check(replace(commit, checks=()))


class FencesIgnored(DiskStore):
    """Fences are not looked at."""

    caught_by = "a_fence_refuses_earlier_tokens"

    def _check(self, commit: Commit) -> None:
        super()._check(replace(commit, fences=()))


class EntriesStay(DiskStore):
    """The entries of an ended lease stay."""

    caught_by = "revoking_deletes_the_entries_now"

    def _end_lease(self, lease: int) -> None:
        self._leases.pop(lease)


class DeadLeasesWrite(DiskStore):
    """A put with an ended lease is applied without one."""

    caught_by = "an_ended_lease_refuses_puts"

    async def commit(self, commit: Commit) -> int:
        puts = (Put(put.key, put.value, put.lease if put.lease in self._leases else 0) for put in commit.puts)
        return await super().commit(replace(commit, puts=tuple(puts)))


@pytest.mark.parametrize("mutant", [NoChecks, FencesIgnored, EntriesStay, DeadLeasesWrite])
async def test_a_broken_store_is_caught(mutant: Any) -> None:
    with pytest.raises(Violation):
        await run_check(STORE_CHECKS[mutant.caught_by], lambda: disk_store(mutant))


@pytest.mark.parametrize("name", STORE_CHECKS)
async def test_the_unmutated_store_passes_the_checks(name: str) -> None:
    promised = await run_check(STORE_CHECKS[name], lambda: disk_store(DiskStore))
    assert promised == (name != "several_keys_are_refused")


class Distant(DiskStore):
    """A correct store whose commits take a fifth of a second."""

    async def commit(self, commit: Commit) -> int:
        await asyncio.sleep(0.2)
        return await super().commit(commit)


@virtual
async def test_a_slow_store_is_not_reported_as_hanging() -> None:
    assert await run_check(STORE_CHECKS["a_slow_watcher_catches_up"], lambda: disk_store(Distant))


@pytest.mark.parametrize("name", LOG_CHECKS)
async def test_a_log_with_several_clients_passes(name: str) -> None:
    assert await run_check(LOG_CHECKS[name], lambda: disk_log(DiskLog))
