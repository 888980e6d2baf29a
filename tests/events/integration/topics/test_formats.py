"""Formats, compared with the serializers of confluent-kafka.

The lab has no schema registry server. `Registry` stands in for one, and serves both clients.
"""

import asyncio
import importlib
import json
import logging
import sys
import threading
import traceback
from base64 import b64encode
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.resources import files
from typing import Any
from urllib.parse import unquote, urlsplit
from uuid import UUID

import pytest
from cloudevents.core.bindings import rabbitmq
from confluent_kafka import schema_registry as plain
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from grpc_tools import protoc
from hypothesis import example, given
from hypothesis import strategies as st
from lab.servers import Address, MovingAddress

from coterie import App, Retry
from coterie._core.engines import find_engine
from coterie._core.ports.log import Record
from coterie.engines.api.external import as_bytes, as_text
from coterie.errors import InvalidArgument, InvalidConfiguration, Outcome, Unavailable
from coterie.events import Avro, CloudEvents, Format, Protobuf, Raw, Topic
from coterie.events.formats.base import when_ready
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


def basic(login: str) -> str:
    return f"Basic {b64encode(login.encode()).decode()}"


class Registry(HTTPServer):
    """Keeps schemas as they were posted. While `failure` is set, that is the status of every answer."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://ann:secret@127.0.0.1:{self.server_port}"
        self.schemas: list[dict[str, Any]] = []
        self.failure = self.requests = 0
        self.authorization = basic("ann:secret")

    def answer(self, path: list[str], body: dict[str, Any] | None) -> tuple[int, object]:
        if path[0] == "schemas":
            found = [each for each in self.schemas if path[2] in {str(each["id"]), each["guid"]}]
            return (200, found[0]) if found else (404, {"error_code": 40403, "message": "Schema not found"})
        found = versions = [each for each in self.schemas if each["subject"] == path[1]]
        if body is not None:
            found = [each for each in versions if each["schema"] == body["schema"]]
            if not found and path[-1] == "versions":
                id_ = 300 + len(self.schemas)
                names = {"id": id_, "guid": str(UUID(int=id_)), "subject": path[1]}
                found = [body | names | {"version": len(versions) + 1}]
                self.schemas += found
        elif path[-1] != "latest":
            found = [each for each in versions if str(each["version"]) == path[-1]]
        return (200, found[-1]) if found else (404, {"error_code": 40401, "message": "Subject not found"})


class Handler(BaseHTTPRequestHandler):
    server: Registry

    def do_GET(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "null")
        known = self.headers["Authorization"] == self.server.authorization
        failure = self.server.failure if known else 401
        path = [unquote(each) for each in urlsplit(self.path).path.split("/")[1:]]
        status, answer = (failure, {}) if failure else self.server.answer(path, body)
        self.server.requests += 1
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def do_POST(self) -> None:
        self.do_GET()


@pytest.fixture
def registry() -> Iterator[Registry]:
    with Registry() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def client(registry: Registry) -> Iterator[Any]:
    with plain.SchemaRegistryClient({"url": registry.url}) as opened:
        yield opened


def topic_of(tp: Any, format_: Format, scheme: str = "kafka") -> Topic[Any]:
    return Topic(App("shop"), "ours", tp, at=f"{scheme}://broker/orders", format=format_)


def context() -> Any:
    return SerializationContext("orders", MessageField.VALUE, [])


def written(serializer: Any, event: object) -> Record:
    """Return what the plain client writes."""
    value = serializer(event, where := context())
    return Record(value, "", tuple((name, as_text(data)) for name, data in where.headers))


IN_HEADER = {"schema.id.serializer": plain.header_schema_id_serializer}


@dataclass(frozen=True)
class Order:
    number: int
    placed: datetime
    price: Decimal
    photo: bytes = b""
    tags: list[str] = field(default_factory=list)
    note: str | None = None


@dataclass(frozen=True)
class Numbered:
    number: int


ORDER = Order(2**60 + 1, datetime(2026, 12, 1, 12, tzinfo=UTC), Decimal("9.95"), b"\xff\0", ["gift"])
FIELDS = [
    {"name": "number", "type": "long"},
    {"name": "placed", "type": {"type": "long", "logicalType": "timestamp-millis"}},
    {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}},
    {"name": "photo", "type": "bytes"},
    {"name": "tags", "type": {"type": "array", "items": "string"}},
    {"name": "note", "type": ["null", "string"], "default": None},
]


def avro_record(fields: list[Any], name: str = "Order") -> str:
    return json.dumps({"type": "record", "name": name, "fields": fields})


async def test_avro_has_the_bytes_of_the_plain_client(registry: Registry, client: Any) -> None:
    theirs = written(AvroSerializer(client, avro_record(FIELDS)), asdict(ORDER))
    topic = topic_of(Order, Avro(registry.url))
    assert await topic._decoded(theirs) == ORDER
    assert (await when_ready(topic._outgoing, ORDER)).value == theirs.value
    in_header = written(AvroSerializer(client, avro_record(FIELDS), conf=IN_HEADER), asdict(ORDER))
    assert in_header.headers
    assert await topic._decoded(in_header) == ORDER
    registry.failure = 503  # Schemas are cached.
    assert topic._decode(topic._outgoing(ORDER)) == ORDER


async def test_avro_registers_a_schema_and_reads_other_versions(registry: Registry, client: Any) -> None:
    topic = topic_of(Order, Avro(registry.url, schema=avro_record(FIELDS)))
    ours = await when_ready(topic._outgoing, ORDER)
    assert AvroDeserializer(client)(ours.value, context()) == asdict(ORDER)
    assert await topic_of(Numbered, Avro(registry.url))._decoded(ours) == Numbered(ORDER.number)
    older = written(AvroSerializer(client, avro_record(FIELDS[:3])), asdict(ORDER))
    assert await topic._decoded(older) == Order(ORDER.number, ORDER.placed, ORDER.price)
    with pytest.raises(InvalidArgument, match="does not match the schema 'orders-value'"):
        await when_ready(topic_of(Order, Avro(registry.url))._outgoing, ORDER)  # It would lose fields.


async def test_avro_follows_references(registry: Registry, client: Any) -> None:
    client.register_schema("parts/line", plain.Schema(avro_record(FIELDS[:1], "Line")))
    references = [plain.SchemaReference("Line", "parts/line", 1)]
    schema = plain.Schema(avro_record([{"name": "line", "type": "Line"}]), references=references)
    theirs = written(AvroSerializer(client, schema), {"line": {"number": 7}})
    topic = topic_of(dict[str, Numbered], Avro(registry.url))
    assert await topic._decoded(theirs) == {"line": Numbered(7)}
    assert (await when_ready(topic._outgoing, {"line": Numbered(7)})).value == theirs.value


@dataclass(frozen=True)
class Refund:
    number: int


@pytest.mark.parametrize("subject", ["", "orders-{type}"])
async def test_avro_tells_records_with_equal_fields_apart(
    registry: Registry, client: Any, subject: str
) -> None:
    names = ["acme.Numbered", "acme.Refund", "acme.Other"]
    for name in names:
        client.register_schema(f"orders-{name}", plain.Schema(avro_record(FIELDS[:1], name)))
    references = [plain.SchemaReference(name, f"orders-{name}", 1) for name in names]
    client.register_schema("orders-value", plain.Schema(json.dumps(names), references=references))
    types = {"acme.Numbered": Numbered, "acme.Refund": Refund}
    topic = topic_of(Numbered | Refund, Avro(registry.url, types, subject=subject))
    for event in (Numbered(1), Refund(1)):
        record = await when_ready(topic._outgoing, event)
        assert await topic._decoded(record) == event
        assert AvroDeserializer(client)(record.value, context()) == {"number": 1}
    other = written(AvroSerializer(client, avro_record(FIELDS[:1], "acme.Other")), {"number": 1})
    assert await when_ready(topic._unlisted_type, other) == "acme.Other"
    single = topic_of(Refund, Avro(registry.url, schema=avro_record(FIELDS[:1], "acme.Refund")))
    with pytest.raises(InvalidArgument, match=r"got 'acme\.Other'"):
        await single._decoded(other)


async def test_a_cluster_asks_no_registry(registry: Registry) -> None:
    app = App("shop")
    orders = Topic(app, "orders", Order, partitions=1, format=Avro(registry.url, schema=avro_record(FIELDS)))
    async with Cluster(app, nodes=1) as cluster:
        await orders.publish_many([ORDER])
        assert await cluster.published(orders) == [ORDER]
    assert registry.requests == 0


async def test_registry_and_configuration_errors_are_not_blamed_on_the_event(registry: Registry) -> None:
    with pytest.raises(InvalidConfiguration, match="Subject not found"):
        await when_ready(topic_of(Order, Avro(registry.url))._outgoing, ORDER)
    topic = topic_of(Order, Avro(registry.url, schema=avro_record(FIELDS)))
    good = await when_ready(topic._outgoing, ORDER)
    bad = {b"{}": "schema id", b"\0\0\0\0\7": "Schema not found", good.value[:9]: "not valid Avro"}
    for value, message in bad.items():
        with pytest.raises(InvalidArgument, match=message):
            await topic._decoded(Record(value))
    for url in (registry.url.replace("secret", "wrong"), "http://ann:wrong@127.0.0.1:1"):
        with pytest.raises(Unavailable, match="schema registry") as raised:
            await topic_of(Order, Avro(url))._decoded(good)
        assert "wrong" not in str(raised.value)
    assert "refused" in str(raised.value)


@pytest.mark.parametrize("login", ["ann:s%40e,c%2Fret", "ann"])
async def test_the_login_in_a_url_is_sent_but_not_logged(
    registry: Registry, login: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    registry.authorization = basic("ann:s@e,c/ret" if ":" in login else "ann:")
    url = f"HTTP://{login}@127.0.0.1:{registry.server_port}/"
    await when_ready(topic_of(Order, Avro(url, schema=avro_record(FIELDS)))._outgoing, ORDER)
    assert "/subjects/orders-value" in caplog.text
    assert "//ann" not in caplog.text


def oauth_client(registry: Registry, fetch_token: Callable[[], str]) -> Any:
    def fields(_: object) -> dict[str, str]:
        return {"bearer.auth.token": fetch_token(), "bearer.auth.logical.cluster": "lsrc-1"}

    return plain.SchemaRegistryClient(
        {
            "url": f"http://127.0.0.1:{registry.server_port}",
            "timeout": 60,
            "max.retries": 0,
            "bearer.auth.credentials.source": "CUSTOM",
            "bearer.auth.custom.provider.function": fields,
            "bearer.auth.custom.provider.config": {},
        }
    )


@pytest.mark.parametrize("kind", ["avro", "protobuf"])
async def test_the_applications_own_client_is_called_in_threads(
    registry: Registry, generated: Any, kind: str
) -> None:
    registry.authorization = "Bearer t0ken"
    threads = set()

    def fetch_token() -> str:
        threads.add(threading.current_thread())
        return "t0ken"

    with oauth_client(registry, fetch_token) as own:
        if kind == "avro":
            topic = topic_of(Order, Avro(own, schema=avro_record(FIELDS)))
        else:
            topic = topic_of(Order, Protobuf(own, generated.Order, register=True))
        assert await topic._decoded(await when_ready(topic._outgoing, ORDER)) == ORDER
    assert threads
    assert threading.current_thread() not in threads


@pytest.mark.parametrize("token", ["t0ken", "t0ken\n"], ids=["rejected", "malformed"])
async def test_an_error_of_the_applications_client_shows_no_token(registry: Registry, token: str) -> None:
    with oauth_client(registry, lambda: token) as own, pytest.raises(Unavailable) as raised:
        await when_ready(topic_of(Order, Avro(own))._outgoing, ORDER)
    assert raised.value.outcome is Outcome.NOT_APPLIED
    assert "t0ken" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("status", [200, 404, 503])
async def test_events_wait_while_the_registry_is_down(registry: Registry, status: int) -> None:
    app, handled = App("shop"), asyncio.Queue[Order]()
    orders = Topic(app, "orders", Order, partitions=1, format=Avro(registry.url, schema=avro_record(FIELDS)))

    @orders.subscribe(group="billing", retry=Retry(attempts=1))
    async def bill(order: Order) -> None:
        handled.put_nowait(order)

    async with Cluster(app, nodes=1, brokers=True):
        await orders.format.prepare()
        registry.failure, registry.requests = status, 0
        await orders.publish(ORDER)
        while registry.requests < 2:
            await asyncio.sleep(0.02)
        assert handled.empty()
        registry.failure = 0
        assert await handled.get() == ORDER


@pytest.mark.nightly
@pytest.mark.parametrize("acknowledges", [False, True], ids=["dropped", "swallowed"])
async def test_a_silent_registry_fails_a_publish(registry: Registry, acknowledges: bool) -> None:
    target = Address("127.0.0.1", registry.server_port)
    with MovingAddress(target, acknowledges=acknowledges) as address:
        address.vanish()
        app = App("shop")
        url = f"http://ann:secret@{address.address}"
        orders = Topic(app, "orders", Order, format=Avro(url, schema=avro_record(FIELDS)))
        async with app.connect("memory:"):
            with pytest.raises(Unavailable, match="schema registry"):
                await orders.publish(ORDER)
            address.move(target)
            await orders.publish(ORDER)


PROTO = """syntax = "proto3"; package formats;
import "google/protobuf/timestamp.proto"; import "formats_tax.proto";
message Order {
  int64 number = 1; google.protobuf.Timestamp placed = 2; string price = 3; bytes photo = 4;
  repeated string tags = 5; optional string note = 6; Tax tax = 7;
}
message Invoice { message Head {} message Line { int64 number = 1; } }
"""


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = tmp_path_factory.mktemp("proto")
    sources = {"formats_shop.proto": PROTO, "formats_tax.proto": 'syntax = "proto3"; message Tax {}'}
    for name, text in sources.items():
        (folder / name).write_text(text)
    includes = [f"-I{folder}", f"-I{files('grpc_tools') / '_proto'}"]
    assert protoc.main(["protoc", *includes, f"--python_out={folder}", *sources]) == 0
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        return importlib.import_module("formats_shop_pb2")


async def test_protobuf_has_the_bytes_of_the_plain_client(
    registry: Registry, client: Any, generated: Any
) -> None:
    placed = {"seconds": int(ORDER.placed.timestamp())}  # Before 5.28, protobuf takes no datetime here.
    order = generated.Order(**asdict(ORDER) | {"price": "9.95", "placed": placed})
    for event, message in ((ORDER, order), (Numbered(0), generated.Invoice.Line())):
        topic = topic_of(type(event), Protobuf(registry.url, type(message)))
        theirs = written(ProtobufSerializer(type(message), client), message)
        assert await topic._decoded(theirs) == event
        assert (await when_ready(topic._outgoing, event)).value == theirs.value
        in_header = written(ProtobufSerializer(type(message), client, IN_HEADER), message)
        assert await topic._decoded(in_header) == event
    with pytest.raises(InvalidArgument, match=r"got 'formats\.Order'"):
        await topic._decoded(written(ProtobufSerializer(generated.Order, client), order))


@pytest.mark.parametrize("returns_source", [False, True])
async def test_protobuf_carries_a_union(
    registry: Registry, client: Any, generated: Any, returns_source: bool
) -> None:
    line = written(ProtobufSerializer(generated.Invoice.Line, client), generated.Invoice.Line(number=1))
    head = written(ProtobufSerializer(generated.Invoice.Head, client), generated.Invoice.Head())
    if returns_source:
        registry.schemas[-1]["schema"] = "// message Old {\n" + PROTO
    messages = {generated.Order: Refund, generated.Invoice.Line: Numbered}
    topic = topic_of(Refund | Numbered, Protobuf(registry.url, messages))
    assert await topic._decoded(line) == Numbered(1)
    assert (await when_ready(topic._outgoing, Numbered(1))).value == line.value
    assert await topic._decoded(await when_ready(topic._outgoing, Refund(1))) == Refund(1)
    assert topic._unlisted_type(head) == "formats.Invoice.Head"


async def test_protobuf_registers_a_file_with_its_imports(
    registry: Registry, client: Any, generated: Any
) -> None:
    topic = topic_of(Order, Protobuf(registry.url, generated.Order, register=True))
    ours = await when_ready(topic._outgoing, ORDER)
    assert [each["subject"] for each in registry.schemas] == ["formats_tax.proto", "orders-value"]
    read = ProtobufDeserializer(generated.Order, schema_registry_client=client)
    assert read(ours.value, context()).number == ORDER.number


@pytest.mark.parametrize(
    ("scheme", "name", "source"),
    [
        ("kafkas", "ce_source", "/café"),
        ("redis", "ce-source", "/caf%C3%A9"),  # An engine that names no prefix gets that of HTTP.
        ("amqp", "cloudEvents_source", "/café"),
    ],
)
def test_cloudevents_have_the_headers_of_their_broker(scheme: str, name: str, source: str) -> None:
    topic = topic_of(Numbered, CloudEvents("/café", "placed"), scheme)
    topic.format.adapt(find_engine(topic.at))
    record = topic._outgoing(Numbered(1))
    assert (name, source) in record.headers
    assert topic._decode(record) == topic.dead_letters._decode(record) == Numbered(1)
    with pytest.raises(InvalidArgument, match="not a valid CloudEvent"):
        topic._decode(Record(record.value))


def test_cloudevents_with_a_prefix_agree_with_the_sdk_for_rabbitmq() -> None:
    topic = topic_of(Numbered, CloudEvents("/café", "placed", prefix="ce-"), "amqp")
    topic.format.adapt(find_engine(topic.at))
    record = topic._outgoing(Numbered(1))
    headers = dict(record.headers) | {topic.format.id_header: "7"}
    theirs = rabbitmq.from_rabbitmq_event(rabbitmq.RabbitMQMessage(headers, "application/json", record.value))
    assert (theirs.get_id(), theirs.get_source(), theirs.get_type()) == ("7", "/café", "placed")
    assert topic._decode(record) == Numbered(1)
    with pytest.raises(InvalidConfiguration, match="prefix must be one of"):
        CloudEvents("/shop", "placed", prefix="x-")


@pytest.mark.parametrize(
    "record",
    [
        Record(b"1", "", (("ce_id", "7"), ("ce_source", "/café"))),
        Record(b"1", "", (("ce-id", "7"), ("ce-source", "/caf%C3%A9"))),
        Record('{"specversion": "1.0", "id": "7", "source": "/café"}'.encode()),
    ],
)
def test_the_id_of_a_cloudevent_has_its_source_only_on_request(record: Record) -> None:
    assert CloudEvents("/shop", "placed").id_of(record) == "7"
    assert CloudEvents("/shop", "placed", source_in_id=True).id_of(record) == "/café 7"


def test_impossible_formats_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidConfiguration, match="topic of bytes"):
        topic_of(int, Raw())
    with pytest.raises(InvalidConfiguration, match="must begin with https://"):
        Avro("registry:8081")
    with pytest.raises(InvalidConfiguration, match="schema is invalid"):
        Avro("http://registry", schema={"type": "nothing"})
    with pytest.raises(InvalidConfiguration, match="protoc"):
        Protobuf("http://registry", Order)
    with pytest.raises(InvalidConfiguration, match="got AsyncSchemaRegistryClient"):
        Avro(plain.AsyncSchemaRegistryClient({"url": "http://registry", "timeout": 5}))
    with pytest.raises(InvalidConfiguration, match="has no timeout"):
        Avro(plain.SchemaRegistryClient({"url": "http://registry"}))
    monkeypatch.setitem(sys.modules, "confluent_kafka.schema_registry", None)
    with pytest.raises(InvalidConfiguration, match=r"pip install 'coterie\[avro\]'"):
        Avro("http://registry")
    with pytest.raises(InvalidConfiguration, match=r"pip install 'coterie\[protobuf\]'"):
        Protobuf("http://registry", Order)
    monkeypatch.setitem(sys.modules, "fastavro", None)
    with pytest.raises(InvalidConfiguration, match="fastavro is not installed"):
        Avro("http://registry")


@given(st.binary() | st.text().map(str.encode))
@example("\ufffdab".encode())
def test_any_bytes_survive_as_text(data: bytes) -> None:
    assert b"\0" not in as_text(data).encode()
    assert as_bytes(as_text(data)) == data
