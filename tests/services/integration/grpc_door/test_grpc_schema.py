"""What `coterie services proto` writes is what the server speaks, and no value changes on the way."""

import enum
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest
from commands import coterie
from grpc_site import compiled, refusal, serving
from hypothesis import given
from hypothesis import strategies as st

from coterie import App
from coterie.errors import InvalidConfiguration
from coterie.services import service
from coterie.services.grpc.schema import ProtoSchema, field_number
from coterie.services.grpc.text import proto_text
from coterie.services.spec import describe

pytestmark = pytest.mark.ci


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


class Cat(msgspec.Struct, tag=True, rename="kebab"):
    lives_left: int


class Dog(msgspec.Struct, tag=True):
    name: str


class Note(TypedDict, total=False):
    text: str
    tags: list[str]


class Invoice(pydantic.BaseModel):
    total: Decimal
    lines: list[str] = pydantic.Field(default_factory=list)
    paid_on: date | None = pydantic.Field(alias="paidOn")


@dataclass
class Tree:
    label: str
    children: list[Tree]
    parent: Tree | None = None


@dataclass
class Order:
    """What is bought."""

    id: UUID
    size: Size
    at: datetime
    picture: bytes
    note: Note
    count: int = 1
    tags: list[str] = field(default_factory=list)


@dataclass
class Invoices:
    each: list[Invoice]


@dataclass
class TagsEntry: ...


@dataclass
class Address:
    tags: dict[str, str]
    entry: TagsEntry
    名前: str  # noqa: PLC2401
    住所: str  # noqa: PLC2401


NUMBERS = st.integers(-(2**63), 2**63 - 1)
TEXT = st.text(max_size=5)
CATS = st.builds(Cat, NUMBERS)
JSON = st.recursive(st.none() | NUMBERS | TEXT, lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner))
TREES = st.recursive(
    st.builds(Tree, TEXT, st.just([])), lambda tree: st.builds(Tree, TEXT, st.lists(tree), st.none() | tree)
)
ORDERS = st.builds(
    Order,
    at=st.datetimes(timezones=st.just(UTC)),
    count=NUMBERS,
    tags=st.lists(TEXT),
    note=st.from_type(Note),
)
INVOICES = st.builds(Invoice, total=st.decimals(0, 10**20, places=9), paidOn=st.none() | st.dates())
VALUES: dict[Any, st.SearchStrategy[Any]] = {
    bool: st.booleans(),
    float: st.floats(allow_nan=False, allow_infinity=False),
    int | None: st.none() | NUMBERS,
    bytes | None: st.none() | st.binary(),
    Literal[1, 2]: st.sampled_from([1, 2]),
    list[int] | None: st.none() | st.lists(NUMBERS),
    list[list[str | None]]: st.lists(st.lists(st.none() | TEXT)),
    dict[int, list[Cat] | None]: st.dictionaries(NUMBERS, st.none() | st.lists(CATS)),
    dict[str, Any]: st.dictionaries(TEXT, JSON),
    list[Any]: st.lists(JSON),
    Any: JSON,
    tuple[int, str]: st.tuples(NUMBERS, TEXT),
    frozenset[Size]: st.frozensets(st.sampled_from(Size)),
    Cat | Dog | None: st.none() | CATS | st.builds(Dog, TEXT),
    Literal[1, None]: st.sampled_from([1, None]),
    Address: st.builds(Address, st.dictionaries(TEXT, TEXT), st.builds(TagsEntry), TEXT, TEXT),
    Tree: TREES,
    Order: ORDERS,
    Invoices: st.builds(Invoices, st.lists(INVOICES)),
}


def echoing(kind: Any) -> type:
    async def echo(self: object, value: Any) -> Any: ...

    echo.__annotations__ = {"value": kind, "return": kind}
    return type("Echo", (), {"echo": echo})


@pytest.mark.nightly
@pytest.mark.parametrize("kind", VALUES, ids=str)
def test_a_value_comes_back_as_it_was_and_protoc_reads_the_same_schema(kind: Any, tmp_path: Path) -> None:
    schema = ProtoSchema("my-shop", [describe(echoing(kind))])
    rpc = schema.rpcs["/my_shop.Echo/Echo"]

    @given(VALUES[kind])
    def survives(value: Any) -> None:
        # The response has the same field as the request.
        sent = rpc.response(rpc.method.result.encode_json(value))
        assert rpc.method.arguments_json.decode_json(rpc.arguments(sent, 10**9)).value == value

    survives()
    theirs = compiled(proto_text(schema), tmp_path)
    for message in theirs.message_type:
        for each in (*message.field, *(inner for entry in message.nested_type for inner in entry.field)):
            each.ClearField("json_name")
    assert list(theirs.message_type) == list(schema.file.message_type)


def test_the_numbers_of_fields_never_change() -> None:
    assert [field_number(name) for name in ("value", "id", "größe")] == [24898580, 22459216, 31568713]


def test_two_fields_with_one_number_are_refused() -> None:
    first, second = "field3523", "field5797"
    record = msgspec.defstruct("Record", [(first, int), (second, int)])
    with pytest.raises(InvalidConfiguration, match=f"'{first}' and '{second}' of Record"):
        ProtoSchema("shop", [describe(echoing(record))])


@pytest.mark.parametrize(
    "record",
    [msgspec.defstruct("EchoEchoRequest", []), msgspec.defstruct("Record", [("a_b", int), ("aB", int)])],
)
def test_two_things_with_one_name_are_refused(record: type) -> None:
    with pytest.raises(InvalidConfiguration, match="the same protobuf name"):
        ProtoSchema("shop", [describe(echoing(record))])


app = App("shop")


@service(app)
class Shop:
    async def show(self, least: int, most: int = 10, sizes: tuple[Size, ...] = (Size.SMALL,)) -> str:
        return f"{least} {most} {[each.value for each in sizes]}"

    async def weigh(self, grams: list[float], size: Size = Size.SMALL, pet: Cat | Dog | None = None) -> None:
        raise AssertionError("no bad request may get here")

    async def patch(self, invoice: Invoice, note: Note) -> str:
        return f"{invoice.total} {note}"

    async def count(self, orders: list[Order]) -> None: ...

    async def huge(self) -> int:
        return 2**63


async def test_zero_and_an_empty_list_are_not_taken_for_the_default(tmp_path: Path) -> None:
    async with serving(app, tmp_path) as client:
        assert await client.value("Shop/Show") == "0 10 ['small']"
        assert await client.value("Shop/Show", {"most": 0, "sizes": {}}) == "0 0 []"
        exact = {"invoice": {"total": "12345678901234567.80"}, "note": {"tags": {}}}
        assert await client.value("Shop/Patch", exact) == "12345678901234567.80 {'tags': []}"


@pytest.mark.nightly
async def test_absent_fields_count_towards_the_size_of_a_request(tmp_path: Path) -> None:
    async with serving(app, tmp_path) as client:
        told = await refusal(client.begin("Shop/Count", {"orders": [{}] * 50_000}))
        assert told == (
            "RESOURCE_EXHAUSTED",
            "not_applied",
            "as JSON, the request would be larger than max_body_bytes",
        )


async def test_a_bad_request_is_refused_with_what_is_wrong(tmp_path: Path) -> None:
    async with serving(app, tmp_path) as client:
        bad: list[tuple[dict[str, Any] | bytes, str]] = [
            ({"grams": [1, "NaN"]}, "grams: nan is not a finite number"),
            ({"size": "huge"}, "'huge'"),
            ({"pet": '{"type": "Dog", "name": "Rex"}, "size": "large"'}, "pet: "),
            ({"pet": "[" * 100_000}, "pet: "),
            ({"pet": "[" * 5000 + "]" * 5000}, "nested too deeply"),
            (b"\x08\x01", "field number 1 of"),
            (b"\xff", "not a valid ShopWeighRequest"),
        ]
        for request, told in bad:
            code, outcome, details = await refusal(client.begin("Shop/Weigh", request))
            assert (code, outcome, told in details) == ("INVALID_ARGUMENT", "not_applied", True), details


async def test_a_result_beyond_64_bits_is_an_error_and_not_another_number(tmp_path: Path) -> None:
    async with serving(app, tmp_path) as client:
        assert (await refusal(client.begin("Shop/Huge")))[:2] == ("INTERNAL", "unknown")


@pytest.mark.nightly
def test_the_command_describes_the_services_and_the_served_workflows(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "from coterie import App\nfrom coterie.services import ServiceBlock\n"
        "app = App('shop')\napp.use(ServiceBlock)\n@app.workflow\nasync def ship(sku: str) -> int: ..."
    )
    (tmp_path / "coterie.toml").write_text("[services.workflows]\nship = []")
    text = coterie("services", "proto", "shop.py", cwd=tmp_path).stdout
    [service] = compiled(text, tmp_path).service
    assert service.name == "WorkflowsShip"
    assert [each.name for each in service.method] == ["Start", "Status", "Follow", "Result", "Cancel"]
