"""etcd takes no writes when its history has filled the space: it is deleted before, or the error says how."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from core.runs.real_nodes import running
from engines.integration.etcd.etcd_tools import engine_at, reclaim_space
from google.protobuf.message import Message
from lab import servers as lab
from system.drills.on_call import findings

from coterie import App
from coterie._core.ports.store import Commit, Fence, Put
from coterie.engines.etcd.compaction import Compactor
from coterie.engines.etcd.engine import EtcdEngine
from coterie.engines.etcd.messages import TXN, RangeRequest, TxnRequest, put_op
from coterie.engines.etcd.proto import message, number
from coterie.errors import Outcome, Unavailable

pytestmark = [pytest.mark.nightly, pytest.mark.servers("etcd")]

QUOTA = {"quota-backend-bytes": str(24 * 1024 * 1024)}
VALUE = b"x" * 1_000_000


async def write(engine: EtcdEngine, times: int) -> int:
    """Overwrite one key, which takes little space but for its history."""
    revision = 0
    for _ in range(times):
        revision = await engine.store.commit(Commit((Put("key", VALUE),)))
    return revision


async def test_history_is_compacted_before_it_exceeds_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Compactor, "every_s", 0.01)
    monkeypatch.setattr(Compactor, "keep", 0)
    async with lab.start("etcd", settings=QUOTA) as cluster, engine_at(cluster.url) as engine:
        for _ in range(15):
            revision = await write(engine, 4)
            async with asyncio.timeout(300):
                while engine.compactor.compacted < revision:
                    await asyncio.sleep(0.01)


async def compacted(engine: EtcdEngine) -> None:
    """Write, and wait until the engine has compacted the history up to there."""
    revision = await engine.store.commit(Commit((Put("key", b""),), fences=(Fence("lock", 1),)))
    async with asyncio.timeout(300):
        while engine.compactor.compacted < revision:
            await asyncio.sleep(0.01)


async def test_the_prefixes_of_other_apps_do_not_stop_the_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Compactor, "every_s", 0.05)
    monkeypatch.setattr(Compactor, "keep", 0)
    async with lab.start("etcd") as cluster, AsyncExitStack() as engines:
        for prefix in ("shop", "bank", "shop/eu", "shop2"):
            engine = await engines.enter_async_context(engine_at(cluster.url, prefix=prefix))
            await engine.store.commit(Commit((Put("key", b""),), fences=(Fence("lock", 1),)))
            await compacted(engine)
            assert not (await engine.space()).is_history_kept
            await engine.close()


@pytest.mark.parametrize("foreign", ["/registry/pods/web", "coterie/g", "vault/k/token"])
async def test_the_history_of_another_program_is_compacted_only_on_request(
    monkeypatch: pytest.MonkeyPatch, foreign: str
) -> None:
    monkeypatch.setattr(Compactor, "every_s", 0.01)
    monkeypatch.setattr(Compactor, "keep", 0)
    async with lab.start("etcd") as cluster:
        async with engine_at(cluster.url) as engine:
            await compacted(engine)  # The other program comes later.
            put = TxnRequest(success=[put_op(foreign.encode(), b"")])
            await engine.client.call(TXN, put.SerializeToString())
            first = await write(engine, 1)
            await write(engine, 1)
            async with running(App("shop"), cluster.url) as node:
                found = (await findings(node))["history_kept"]
            assert repr(foreign) in found.summary
            assert "compact=always" in found.consequence
            assert (await engine.client.read(RangeRequest(key=foreign.encode(), revision=first))).kvs
        async with engine_at(cluster.url, compact="always") as engine:
            await compacted(engine)
            assert not (await engine.space()).is_history_kept


async def test_the_quota_error_explains_how_to_recover() -> None:
    async with lab.start("etcd", settings=QUOTA) as cluster, engine_at(cluster.url) as engine:
        with pytest.raises(Unavailable, match="space exceeded") as full:
            await write(engine, 60)
        assert full.value.outcome is Outcome.UNKNOWN
        hint = full.value.hint or ""
        steps = ("etcdctl compact", "etcdctl defrag", "etcdctl alarm disarm")
        assert sorted(steps, key=hint.index) == list(steps)
        await reclaim_space(cluster.url)
        await write(engine, 3)


@message
class Permission(Message):
    kind: int = number(1)
    key: bytes = number(2)
    range_end: bytes = number(3)


@message
class Grant(Message):
    role: str = number(1)
    permission: Permission = number(2)


@message
class Names(Message):
    """A role, a user with a password, or a user with a role."""

    first: str = number(1)
    second: str = number(2)


async def test_the_doctor_says_that_nobody_compacts() -> None:
    read_write = Permission(kind=2, key=b"coterie/", range_end=b"coterie0")
    async with lab.start("etcd", user="ann", password="secret") as cluster, engine_at(cluster.url) as root:
        for method, request in (
            ("RoleAdd", Names(first="shop")),
            ("RoleGrantPermission", Grant(role="shop", permission=read_write)),
            ("UserAdd", Names(first="shop", second="secret")),
            ("UserGrantRole", Names(first="shop", second="shop")),
        ):
            await root.client.call(f"/etcdserverpb.Auth/{method}", request.SerializeToString())
        async with running(App("shop"), cluster.url.replace("ann:", "shop:")) as node:
            assert "--auto-compaction-retention" in (await findings(node))["history_kept"].command
            assert not (await root.space()).is_history_kept
            await root.compactor._compact(await write(root, 1))
            assert "history_kept" not in await findings(node)
