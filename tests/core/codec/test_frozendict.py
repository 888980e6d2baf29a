"""A `frozendict` is treated like a `dict`, wherever a value is checked, stored, compared or shown."""

from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel
from virtual import virtual

from coterie import App, step
from coterie._core.codec.digests import canonical_digest, fields_with_defaults
from coterie._core.codec.values import codec_for
from coterie._core.telemetry.logs import mask_secrets
from coterie.errors import InvalidArgument
from coterie.testing import Cluster


@dataclass(frozen=True)
class Line:
    sku: str
    count: int = 1


@dataclass(frozen=True)
class GiftLine(Line):
    card: str = ""


@dataclass(frozen=True)
class Fee:
    sku: str


class Sparse(msgspec.Struct, omit_defaults=True):
    count: int = 1


class Note(BaseModel):
    text: str = ""


@pytest.mark.parametrize("declared", [dict, frozendict])
@pytest.mark.parametrize("given", [dict, frozendict])
def test_a_subclass_inside_is_refused(declared: Any, given: Any) -> None:
    with pytest.raises(TypeError, match="GiftLine would arrive as its base class"):
        codec_for(declared[str, Line]).encode(given({"a": GiftLine("tea")}))


@pytest.mark.parametrize(
    ("tp", "value"),
    [(Line, Line("tea")), (Line | Fee, Fee("post")), (Sparse, Sparse()), (Note, Note()), (Any, {"b", "a"})],
)
def test_it_is_stored_and_compared_like_a_dict(tp: Any, value: object) -> None:
    plain = {"b": value, "a": value}
    frozen = frozendict(plain)
    codec = codec_for(frozendict[str, tp])
    assert codec.encode(frozen) == codec_for(dict[str, tp]).encode(plain)
    assert codec.encode_json(frozen) == codec_for(dict[str, tp]).encode_json(plain)
    assert type(codec.decode(codec.encode(frozen))) is frozendict
    assert canonical_digest(frozen) == canonical_digest(plain)
    assert fields_with_defaults(frozen) == fields_with_defaults(plain)


def test_an_unknown_field_inside_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="unknown field `cuont`"):
        codec_for(frozendict[str, Line]).decode_json('{"a": {"sku": "tea", "cuont": 2}}')


def test_a_secret_inside_is_masked() -> None:
    assert mask_secrets([frozendict({"password": "hunter2"})]) == [{"password": "(secret)"}]


@virtual
async def test_a_step_without_annotations_may_return_one() -> None:
    app = App("frozen")

    async def sizes():
        return frozendict({"tea": (1, 2)})

    @app.workflow
    async def count() -> int:
        return len((await step(sizes))["tea"])

    async with Cluster(app, nodes=1):
        assert await count() == 2
