"""etcd takes no writes when its history has filled the space: it is deleted before, or the error says how."""

import asyncio

import pytest
from etcd_tools import engine_at
from google.protobuf.message import Message
from lab import servers as lab

from coterie._core.ports.store import Commit, Put
from coterie.engines.etcd.compaction import Compactor
from coterie.engines.etcd.engine import EtcdEngine
from coterie.engines.etcd.messages import CompactionRequest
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


@message
class AlarmMember(Message):
    member_id: int = number(1)
    alarm: int = number(2)


@message
class AlarmResponse(Message):
    alarms: list[AlarmMember] = number(2)


@message
class AlarmRequest(Message):
    action: int = number(1)
    member_id: int = number(2)
    alarm: int = number(3)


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
        compact = CompactionRequest(revision=entry.version, physical=True)
        await call("/etcdserverpb.KV/Compact", compact.SerializeToString())
        await call("/etcdserverpb.Maintenance/Defragment", b"")
        raised = await call("/etcdserverpb.Maintenance/Alarm", b"")
        for each in AlarmResponse.FromString(raised).alarms:
            disarm = AlarmRequest(action=2, member_id=each.member_id, alarm=each.alarm)
            await call("/etcdserverpb.Maintenance/Alarm", disarm.SerializeToString())
        await write(engine, 3)
