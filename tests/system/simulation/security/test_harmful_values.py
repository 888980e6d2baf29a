"""Values that are of their type and still do harm are refused; harmless ones that look odd are not."""

import sys
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest
from virtual import virtual

from coterie import App
from coterie._core.codec import codec_for
from coterie.errors import InvalidArgument
from coterie.events import Json, Topic
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

COLLIDING = [str(UUID(int=1 + number * sys.hash_info.modulus)) for number in range(100)]


@dataclass
class Selection[T]:
    ids: set[T]


class Folder(pydantic.BaseModel):
    ids: set[UUID]


class Reference(pydantic.BaseModel, frozen=True):
    id: UUID


@pytest.mark.parametrize(
    ("tp", "value"),
    [
        (Selection[UUID], {"ids": COLLIDING}),
        (Folder, {"ids": [f"urn:uuid:{each}" for each in COLLIDING]}),
        (set[Reference], [{"id": each} for each in COLLIDING]),
    ],
    ids=["generic", "another form", "models"],
)
def test_colliding_hashes_are_found_in_any_type(tp: Any, value: object) -> None:
    with pytest.raises(InvalidArgument, match="with the same hash"):
        codec_for(tp).decode_json(msgspec.json.encode(value))


@virtual
async def test_an_event_in_json_is_refused_only_if_no_reader_would_take_it() -> None:
    app = App("json")
    topic = Topic(app, "events", dict[str, Any], partitions=1, format=Json())
    async with Cluster(app, nodes=1):
        await topic.publish({"wei": 10**20})
        with pytest.raises(InvalidArgument, match="nested too deeply"):
            await topic.publish(msgspec.json.decode('{"a":' * 101 + "1" + "}" * 101))


@dataclass
class Loose:
    sku: str
    note: str = None  # type: ignore[assignment] # as programs without a type checker have it


def test_a_default_that_is_not_of_its_type_is_not_written_out() -> None:
    codec = codec_for(Loose)
    assert codec.decode(codec.encode(codec.decode_json(b'{"sku": "tea"}'))).sku == "tea"
