"""etcd takes no writes when its history has filled the space: it is deleted before, or the error says how."""

from __future__ import annotations

import asyncio

import pytest
from etcd_tools import engine_at
from lab import servers as lab

from coterie._core.ports.store import Commit, Put
from coterie.engines.etcd.compaction import Compactor
from coterie.engines.etcd.engine import EtcdEngine
from coterie.engines.etcd.messages import compact_request, first_number
from coterie.engines.etcd.proto import fields, number
from coterie.errors import Outcome, Unavailable

pytestmark = pytest.mark.servers("etcd")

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


def alarm_of(alarm: bytes) -> bytes:
    """Return the member and the kind of an alarm as a request names them."""
    return number(2, first_number(alarm, 1)) + number(3, first_number(alarm, 2))


async def test_the_quota_error_explains_how_to_recover() -> None:
    async with lab.start("etcd", settings=QUOTA) as cluster, engine_at(cluster.url) as engine:
        with pytest.raises(Unavailable, match="space exceeded") as full:
            await write(engine, 60)
        assert full.value.outcome is Outcome.NOT_APPLIED
        hint = full.value.hint or ""
        steps = ("etcdctl compact", "etcdctl defrag", "etcdctl alarm disarm")
        assert sorted(steps, key=hint.index) == list(steps)
        entry = await engine.store.get("key")
        assert entry is not None
        # What these commands send.
        call = engine.client.call
        await call("/etcdserverpb.KV/Compact", compact_request(entry.version))
        await call("/etcdserverpb.Maintenance/Defragment", b"")
        raised = await call("/etcdserverpb.Maintenance/Alarm", b"")
        for alarm in [alarm for field, _, alarm in fields(raised) if field == 2]:
            await call("/etcdserverpb.Maintenance/Alarm", number(1, 2) + alarm_of(alarm))
        await write(engine, 3)
