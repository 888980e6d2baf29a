"""What the conformance suite does not ask: bad input, lost answers, and whom the client talks to."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from google.cloud.spanner_admin_database_v1.types import DropDatabaseRequest
from google.cloud.spanner_v1.types import DeleteSessionRequest
from grpc import StatusCode
from lab import servers as lab
from spanner_tools import relay_to, store_at

from coterie._core.ports import Durability
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie._core.system import SystemEntropy
from coterie.engines.spanner.config import SpannerConfig
from coterie.engines.spanner.engine import describe
from coterie.engines.spanner.schema import ADMIN
from coterie.errors import InvalidConfiguration, Outcome, PermissionDenied, TooLarge, Unavailable

pytestmark = [pytest.mark.nightly, pytest.mark.servers("spanner")]

CREATE = Commit((Put("key", b"1"),), checks=(Check("key", ABSENT),))


@pytest.fixture
async def emulator() -> AsyncIterator[lab.Cluster]:
    async with lab.start("spanner") as cluster:
        yield cluster


async def test_the_client_tries_no_other_address_and_no_credentials(
    emulator: lab.Cluster, tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as trap:
        address = "{}:{}".format(*trap.getsockname())
        lures = {
            **dict.fromkeys(("grpc_proxy", "https_proxy", "http_proxy"), f"http://{address}"),
            **dict.fromkeys(("GCE_METADATA_HOST", "GCE_METADATA_IP", "SPANNER_EMULATOR_HOST"), address),
            "GOOGLE_APPLICATION_CREDENTIALS": str(tmp_path / "credentials.json"),
            "PYTHONPATH": os.pathsep.join(sys.path),
        }
        (tmp_path / "credentials.json").write_text("{}")
        command = [sys.executable, str(Path(__file__).with_name("spanner_audited.py")), emulator.url]
        printed = await asyncio.to_thread(subprocess.check_output, command, env=lures)
        assert json.loads(printed) == [str(emulator.addresses[0])]
        trap.setblocking(False)
        with pytest.raises(BlockingIOError):
            trap.accept()


@pytest.mark.parametrize("wrong", ["databases/coterie", "instances/lab"])
async def test_a_missing_database_is_named_in_the_error(emulator: lab.Cluster, wrong: str) -> None:
    url = emulator.url.replace(wrong, f"{wrong}-typo")
    with pytest.raises(InvalidConfiguration, match=r"not found.*-typo"):
        async with store_at(url):
            pass
    with pytest.raises(InvalidConfiguration, match="not found"):
        await describe(url, entropy=SystemEntropy())


async def test_describing_creates_nothing(emulator: lab.Cluster) -> None:
    async with relay_to(emulator) as relay:
        guarantees, _ = await describe(relay.url, entropy=SystemEntropy())
    assert guarantees.durability is Durability.NONE
    assert "never run on Spanner itself" in guarantees.notes[0]
    assert relay.calls.keys() <= {"CreateSession", "StreamingRead", "DeleteSession"}


async def test_nodes_may_create_the_tables_at_once_and_prefixes_keep_them_apart(
    emulator: lab.Cluster,
) -> None:
    async def create(prefix: str) -> None:
        async with store_at(f"{emulator.url}?prefix={prefix}") as store:
            await store.commit(CREATE)
            assert len((await store.scan("")).entries) == 1

    await asyncio.gather(*map(create, ("a", "ab", "b", "c")))


@pytest.mark.parametrize("code", [StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.INTERNAL])
async def test_a_commit_whose_response_is_lost_is_unknown_and_sent_once(
    emulator: lab.Cluster, code: StatusCode
) -> None:
    async with relay_to(emulator) as relay, store_at(relay.url) as store:
        await store.background.stop()  # It would send commits of its own.
        relay.calls.clear()
        relay.lost["Commit"] = code
        with pytest.raises(Unavailable) as raised:
            await store.commit(CREATE)
        assert (raised.value.outcome, relay.calls["Commit"]) == (Outcome.UNKNOWN, 1)
        assert await store.get("key") is not None


@pytest.mark.parametrize("method", ["StreamingRead", "Commit"])
@pytest.mark.parametrize("code", [StatusCode.PERMISSION_DENIED, StatusCode.UNAUTHENTICATED])
async def test_a_denied_commit_is_no_conflict(emulator: lab.Cluster, method: str, code: StatusCode) -> None:
    async with relay_to(emulator) as relay, store_at(relay.url) as store:
        relay.refused[method] = code
        with pytest.raises(PermissionDenied, match="databaseUser"):
            await store.commit(CREATE)


async def test_aborted_commits_are_applied_once() -> None:
    async with (
        lab.start("spanner", settings={"enable_fault_injection": "true"}) as cluster,
        store_at(cluster.url) as store,
    ):
        version = ABSENT
        while store.requests.retries < 5:
            version = await store.commit(Commit((Put("key", b""),), checks=(Check("key", version),)))


async def test_a_commit_is_as_large_as_promised_and_no_larger(emulator: lab.Cluster) -> None:
    puts = tuple(Put(f"key{number:02}", bytes([number]) * 2**20) for number in range(33))
    async with store_at(f"{emulator.url}?timeout_s=300") as store:
        with pytest.raises(TooLarge) as raised:
            await store.commit(Commit(puts))
        assert raised.value.outcome is Outcome.NOT_APPLIED
        await store.commit(Commit(puts[:32]))
        # More than a plain read returns, and in parts that cut values in two.
        assert tuple(Put(each.key, each.value) for each in (await store.scan("")).entries) == puts[:32]


async def test_sessions_are_bounded_and_replaced_when_they_expire(emulator: lab.Cluster) -> None:
    async with relay_to(emulator) as relay, store_at(relay.url) as store:
        await store.background.stop()
        relay.calls.clear()
        await asyncio.gather(*(store.scan("") for _ in range(300)))
        assert relay.calls["CreateSession"] <= 72
        client = store.requests.server.client
        for name in client._idle:
            await client.call("DeleteSession", DeleteSessionRequest.pb()(name=name))
        await store.commit(CREATE)
        assert client.expiries == 1


async def test_a_transaction_that_is_left_open_does_not_crash_the_emulator(emulator: lab.Cluster) -> None:
    async with relay_to(emulator) as relay, store_at(f"{relay.url}?timeout_s=60") as store:
        await store.background.stop()
        relay.calls.clear()
        relay.refused["Commit"] = StatusCode.UNAVAILABLE
        with pytest.raises(Unavailable):
            await store.commit(CREATE)
    async with store_at(emulator.url) as store:
        await store.commit(CREATE)


async def test_closing_leaves_no_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.engines.spanner.server._GRACE_S", 60)
    settings = {"abort_current_transaction_probability": "0"}  # So an open transaction would stay for ever.
    async with lab.start("spanner", settings=settings) as cluster, relay_to(cluster) as relay:
        async with store_at(relay.url) as store:
            await store.background.stop()
            relay.called.clear()
            commit = asyncio.create_task(store.commit(CREATE))
            await relay.called.wait()
        await asyncio.gather(commit, return_exceptions=True)
        async with store_at(cluster.url) as store:
            await store.commit(Commit((Put("key", b"2"),)))


async def test_a_watch_that_is_far_behind_takes_a_snapshot(
    emulator: lab.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.engines.spanner.store._MAX_CHANGES", 3)
    async with store_at(emulator.url) as store, store.watch("") as watch:
        await anext(watch)
        await store.commit(Commit(tuple(Put(key, b"") for key in "abcde")))
        batch = await anext(watch)
        assert (batch.snapshot, len(batch.changes)) == (True, 5)


async def test_a_watch_notices_a_recreated_database(emulator: lab.Cluster) -> None:
    async with store_at(emulator.url) as store, store.watch("") as watch:
        await store.commit(CREATE)
        assert len((await anext(watch)).changes) == 1
        request = DropDatabaseRequest.pb()(database=SpannerConfig.from_url(emulator.url).database)
        await store.requests.server.client.call("DropDatabase", request, service=ADMIN)
        await emulator.wait_ready()  # This creates the database.
        async with store_at(emulator.url):
            batch = await anext(watch)
        assert (batch.snapshot, batch.changes) == (True, ())


async def test_idle_watches_share_one_slow_poll(emulator: lab.Cluster) -> None:
    async with relay_to(emulator) as relay, store_at(relay.url) as store:
        for watch in [store.watch(f"{number}/") for number in range(20)]:
            await anext(watch)
        await asyncio.sleep(4)  # The poll slows down.
        relay.calls.clear()
        began = asyncio.get_running_loop().time()
        await asyncio.sleep(4)
        assert relay.calls.total() <= 2 + 2 * (asyncio.get_running_loop().time() - began)


async def test_the_lab_refuses_what_the_emulator_lacks() -> None:
    with pytest.raises(lab.LabError, match="one member"):
        lab.start("spanner", members=3)
    with pytest.raises(lab.LabError, match="neither logins nor TLS"):
        async with lab.start("spanner", user="ann", password="secret"):
            pass
