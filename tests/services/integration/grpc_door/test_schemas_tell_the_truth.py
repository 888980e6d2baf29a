"""What HTTP and gRPC send matches the OpenAPI document and the `.proto` file that the node serves."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict

import httpx
import jsonschema
import pytest
from google.protobuf.json_format import MessageToDict
from grpc_site import serving
from openapi_spec_validator import OpenAPIV31SpecValidator
from pydantic import (
    AliasChoices,
    BaseModel,
    BeforeValidator,
    ByteSize,
    Field,
    HttpUrl,
    PlainSerializer,
    PlainValidator,
    computed_field,
    model_serializer,
    model_validator,
)

from coterie import App
from coterie.services import service
from coterie.services.grpc.schema import ProtoSchema
from coterie.services.grpc.text import proto_text
from coterie.services.spec import describe

pytestmark = pytest.mark.ci

NOON = datetime(2027, 1, 5, 12, tzinfo=UTC)


class Tax(BaseModel):
    percent: int


class Invoice(BaseModel, extra="forbid"):
    net: int

    @computed_field(alias="grossTotal")
    @property
    def total(self) -> int:
        return self.net + 19

    @computed_field
    @property
    def tax(self) -> Tax:
        return Tax(percent=19)


class Stamp(BaseModel):
    at: Annotated[datetime, PlainSerializer(lambda at: int(at.timestamp()), return_type=int)]


class Renamed(BaseModel):
    name: str = Field(validation_alias=AliasChoices("old_name", "newName"), serialization_alias="newName")


class OnlyInJsonMode(BaseModel, ser_json_temporal="seconds"):
    price: Annotated[Decimal, PlainSerializer(float, return_type=float, when_used="json")]
    took: timedelta
    at: datetime
    link: HttpUrl
    file: Path


class Spelled(TypedDict):
    text: str


class Word(BaseModel):
    letters: list[str]

    @model_serializer
    def _write(self) -> Spelled:
        return {"text": "".join(self.letters)}

    @model_validator(mode="before")
    @classmethod
    def _read(cls, data: Any) -> Any:
        return {"letters": list(data["text"])} if "text" in data else data


class Cat(BaseModel):
    kind: Literal["cat"]


class Dog(BaseModel):
    kind: Literal["dog"]


class Home(BaseModel):
    pet: Cat | Dog = Field(discriminator="kind")


class Lenient(BaseModel):
    """It reads more types than it writes, so both travel as JSON in protobuf."""

    sizes: list[ByteSize] | None
    count: Annotated[int, PlainValidator(int)]


@dataclass
class Log:
    stamps: list[Stamp]


@dataclass
class Problem:
    riddle: str


SAMPLES: dict[str, tuple[Any, Any]] = {
    "invoice": (Invoice(net=100), {"net": "100", "grossTotal": "119", "tax": {"percent": "19"}}),
    "stamp": (Stamp(at=NOON), {"at": "1799150400"}),
    "renamed": (Renamed(old_name="Ada"), {"newName": "Ada"}),
    "plain": (
        OnlyInJsonMode(price="1.50", took=3, at=NOON, link="https://a.example/", file="a"),
        {
            "price": "1.50",
            "took": "PT3S",
            "at": "2027-01-05T12:00:00Z",
            "link": "https://a.example/",
            "file": "a",
        },
    ),
    "word": (Word(letters=["a", "b"]), {"text": "ab"}),
    "home": (Home(pet=Cat(kind="cat")), {"pet": '{"kind":"cat"}'}),
    "lenient": (Lenient(sizes=["1kB"], count="2"), {"sizes": {"value": ["1000"]}, "count": "2"}),
    "log": (Log([Stamp(at=NOON)]), {"stamps": [{"at": "1799150400"}]}),
    "problem": (Problem("why"), {"riddle": "why"}),
}
"""A result for each method, and what gRPC must deliver, in protobuf's JSON."""


def method(takes: Any, returns: Any, result: Any = None) -> Any:
    async def call(self: object, value: Any = None) -> Any:
        return result if value is None else value

    call.__annotations__ = {"value": takes | None, "return": returns}
    return call


def app_with(**methods: Any) -> App:
    app = App("shop")
    service(app)(type("Shop", (), methods))
    return app


def violations(document: dict[str, Any], schema: dict[str, Any], value: object) -> list[str]:
    """Validate a value. Unlike in JSON Schema, a field that its object does not describe is a violation."""
    closed = {
        name: {"additionalProperties": False, **each} if "properties" in each else each
        for name, each in document["components"]["schemas"].items()
    }
    validator = jsonschema.Draft202012Validator({**schema, "components": {"schemas": closed}})
    return [error.message for error in validator.iter_errors(value)]


def operation(document: dict[str, Any], name: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the schemas of a method's request and of its result."""
    post = document["paths"][f"/Shop/{name}"]["post"]
    request = post["requestBody"]["content"]["application/json"]["schema"]
    return request, post["responses"]["200"]["content"]["application/json"]["schema"]


@pytest.fixture
async def web() -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(timeout=None) as web:
        yield web


@pytest.mark.parametrize("is_an_argument", [False, True])
async def test_each_result_is_as_its_schemas_say(
    tmp_path: Path, web: httpx.AsyncClient, is_an_argument: bool
) -> None:
    methods = {
        name: method(type(result) if is_an_argument else int, type(result), result)
        for name, (result, _) in SAMPLES.items()
    }
    async with serving(app_with(**methods), tmp_path) as client:
        web.base_url = client.node.http_address
        document = (await web.get("/openapi.json")).json()
        OpenAPIV31SpecValidator(document).validate()
        for name, (_, expected) in SAMPLES.items():
            answer = await web.post(f"/Shop/{name}")
            assert violations(document, operation(document, name)[1], answer.json()) == [], name
            assert MessageToDict(await client.value(f"Shop/{name.title()}")) == expected
        error = document["components"]["responses"]["400"]["content"]["application/problem+json"]["schema"]
        assert violations(document, error, (await web.post("/Shop/log", json={"x": 1})).json()) == []
        lenient = await client.value("Shop/Lenient")
        assert (lenient.sizes.value, lenient.count) == (["1000"], "2")
    pets = document["components"]["schemas"]["Home"]["properties"]["pet"]["discriminator"]["mapping"]
    assert pets == {"cat": "#/components/schemas/Cat", "dog": "#/components/schemas/Dog"}


async def test_an_argument_keeps_its_form_and_its_name(tmp_path: Path, web: httpx.AsyncClient) -> None:
    taken = make_dataclass("LogOutput", [("line", str)])
    app = app_with(log=method(Log, Log), invoice=method(Invoice, Invoice), other=method(taken, int))
    given = {"value": {"stamps": [{"at": "2027-01-05T12:00:00Z"}]}}
    async with serving(app, tmp_path) as client:
        web.base_url = client.node.http_address
        document = (await web.get("/openapi.json")).json()
        assert violations(document, operation(document, "log")[0], given) == []
        assert (await client.value("Shop/Log", given)).stamps[0].at == NOON.timestamp()
        invoice = await client.value("Shop/Invoice", {"value": {"net": 1}})
        assert await client.value("Shop/Invoice", {"value": MessageToDict(invoice)}) == invoice
    names = document["components"]["schemas"].keys() - {"Problem", "ArgumentFault"}
    assert names == {"Log", "LogOutputOutput", "LogOutput", "Stamp", "StampOutput", "Invoice", "Tax"}


async def test_a_class_in_a_union_may_have_the_name_of_another(
    tmp_path: Path, web: httpx.AsyncClient
) -> None:
    async with serving(app_with(ask=method(int, Problem | Log, Problem("why"))), tmp_path) as client:
        web.base_url = client.node.http_address
        document = (await web.get("/openapi.json")).json()
        answer = (await web.post("/Shop/ask")).json()
    assert jsonschema.Draft202012Validator({**operation(document, "ask")[1], **document}).is_valid(answer)


def test_a_serializer_that_agrees_with_its_field_changes_no_protobuf_type() -> None:
    def proto_of(*, has_serializers: bool) -> str:
        def written_as(returned: Any) -> object:
            same = PlainSerializer(lambda value: value, return_type=returned)
            return same if has_serializers else BeforeValidator(lambda value: value)

        class Item(BaseModel, json_schema_serialization_defaults_required=has_serializers):
            grams: Annotated[float, written_as(int)]
            name: Annotated[str, written_as(Any)]
            sizes: Annotated[list[int] | None, written_as(list[int])]
            tax: Annotated[Tax, written_as(dict[str, Any])]
            tags: list[str] = Field(default_factory=list)

            if has_serializers:

                @model_serializer(mode="wrap")
                def _write(self, handler: Any) -> dict[str, Any]:
                    return handler(self)

        return proto_text(ProtoSchema("shop", [describe(type("Shop", (), {"item": method(Item, Item)}))]))

    assert proto_of(has_serializers=True) == proto_of(has_serializers=False)
