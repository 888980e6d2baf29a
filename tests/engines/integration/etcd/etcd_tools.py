"""A cluster with engines on it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from google.protobuf.message import Message

from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie._core.system import SystemClock, SystemEntropy
from coterie.engines.etcd.engine import EtcdEngine, open_engine
from coterie.engines.etcd.messages import CompactionRequest, RangeRequest
from coterie.engines.etcd.proto import message, number


@asynccontextmanager
async def engine_at(url: str, **options: object) -> AsyncIterator[EtcdEngine]:
    """Open an engine; `options` go into the query of its URL."""
    query = "&".join(f"{name}={value}" for name, value in options.items())
    engine = await open_engine(
        f"{url}?{query}" if query else url, clock=SystemClock(), entropy=SystemEntropy()
    )
    try:
        yield engine
    finally:
        await engine.close()


def create(key: str, value: bytes = b"") -> Commit:
    """Return a commit that creates `key`: applied twice, it would be refused the second time."""
    return Commit((Put(key, value),), (), (Check(key, ABSENT),))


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


async def reclaim_space(url: str) -> None:
    """Send what `etcdctl compact`, `etcdctl defrag` and `etcdctl alarm disarm` send."""
    async with engine_at(url) as engine:
        call = engine.client.call
        latest = await engine.client.read(RangeRequest(key=b"any"))
        compact = CompactionRequest(revision=latest.header.revision, physical=True)
        await call("/etcdserverpb.KV/Compact", compact.SerializeToString())
        await call("/etcdserverpb.Maintenance/Defragment", b"")
        raised = await call("/etcdserverpb.Maintenance/Alarm", b"")
        for each in AlarmResponse.FromString(raised).alarms:
            disarm = AlarmRequest(action=2, member_id=each.member_id, alarm=each.alarm)
            await call("/etcdserverpb.Maintenance/Alarm", disarm.SerializeToString())
