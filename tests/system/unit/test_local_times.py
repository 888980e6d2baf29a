"""A local time keeps its offset wherever its type is declared, and is refused where it would lose it."""

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict
from virtual import virtual

from coterie import App, step
from coterie._core.codec import codec_for
from coterie.services import client, service
from coterie.testing import Cluster

MIDNIGHT = datetime(2027, 2, 1, tzinfo=ZoneInfo("Europe/Berlin"))
TEXT = "2027-02-01T00:00:00+01:00"


@dataclass(frozen=True)
class Payment:
    at: datetime
    amount: Decimal = Decimal("1.50")
    note: Any = b"\xd7\xff"


@dataclass
class Refund:
    at: datetime


class Invoice(BaseModel):
    model_config = ConfigDict(strict=True)
    at: datetime
    paid: datetime | None = None


class Pair(NamedTuple):
    at: datetime


class Row(TypedDict):
    at: datetime


class Packed(msgspec.Struct, array_like=True, omit_defaults=True):
    at: datetime
    count: int = 0


SHAPES = [
    (datetime, lambda at: at, lambda found: found),
    (datetime | None, lambda at: at, lambda found: found),
    (list[datetime], lambda at: [at], lambda found: found[0]),
    (frozenset[datetime], lambda at: frozenset([at]), min),
    (dict[datetime, int], lambda at: {at: 1}, min),
    (dict[tuple[int, int], datetime], lambda at: {(1, 2): at}, lambda found: found[1, 2]),
    (Row, lambda at: {"at": at}, lambda found: found["at"]),
    (Payment | Refund, Refund, lambda found: found.at),
    (list[Invoice], lambda at: [Invoice(at=at)], lambda found: found[0].at),
    *((each, each, lambda found: found.at) for each in (Payment, Pair, Packed)),
]


@pytest.mark.parametrize(("tp", "build", "find"), SHAPES, ids=[str(each[0]) for each in SHAPES])
def test_a_time_arrives_as_it_reads(tp, build, find) -> None:
    codec = codec_for(tp)
    for zone in ("UTC", "Europe/Berlin", "America/St_Johns", "Asia/Kathmandu"):
        for microsecond in (0, 7):
            sent = datetime(2027, 2, 1, microsecond=microsecond, tzinfo=ZoneInfo(zone))
            found = codec.decode(codec.encode(build(sent)))
            assert (found, find(found).isoformat()) == (build(sent), sent.isoformat())


@virtual
async def test_runs_maps_and_services_keep_the_offset() -> None:
    app = App("shop")
    times = app.map("times", datetime)

    @service(app)
    class Books:
        async def book(self, at: datetime, note: Any = None) -> datetime:
            return note or at

    async def store(at: datetime) -> datetime:
        await times.put("last", await client(app, Books).book(at))
        return await times.get("last")

    @app.workflow
    async def pay(at: datetime) -> datetime:
        return await step(store, at, key="only")

    async with Cluster(app, nodes=1):
        assert (await pay(MIDNIGHT)).isoformat() == TEXT
        assert (await client(app, Books).book(MIDNIGHT, note=MIDNIGHT)).isoformat() == TEXT
