"""Requests as ordinary clients send them: compressed, without a deadline, or with their own trace header."""

import gzip
from codecs import BOM_UTF8
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from grpc_site import refusal, serving
from opentelemetry import propagate, trace
from opentelemetry.propagators import textmap

from coterie import App, remaining_s
from coterie._core.ports.log import Record
from coterie._core.telemetry.tracing import Span, carrier_in
from coterie.events.tracing import with_context
from coterie.integrations.grpc import channel
from coterie.services import cacheable, service

pytestmark = pytest.mark.ci

JSON = {"content-type": "application/json"}
X_RAY = "X-Amzn-Trace-Id"


def shop() -> App:
    app = App("shop")

    @service(app)
    class Shop:
        async def size(self, text: str) -> int:
            return len(text)

        async def left(self) -> float:
            return remaining_s() or 0.0

        @cacheable(max_age_s=60)
        async def show(self, ok: bool, text: str = "") -> str:
            return f"{ok!r} {text}"

        async def trace_id(self) -> int:
            return trace.get_current_span().get_span_context().trace_id

        async def relay(self, address: str) -> bytes:
            async with channel(address) as other:
                return await other.unary_unary("/shop.Shop/TraceId")(b"")

    return app


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
async def test_a_compressed_call_is_limited_by_its_full_size(tmp_path: Path, compression: Any) -> None:
    async with serving(shop(), tmp_path, max_body_bytes=10_000) as client:
        assert await client.value("Shop/Size", {"text": "a" * 9000}, compression=compression) == 9000
        told = await refusal(client.begin("Shop/Size", {"text": "a" * 1_000_000}, compression=compression))
    assert told[:2] == ("RESOURCE_EXHAUSTED", "not_applied")
    assert "the decompressed request has more than 10000 bytes" in told[2]


async def test_a_call_without_a_deadline_has_that_of_the_gateway(tmp_path: Path) -> None:
    async with serving(shop(), tmp_path, timeout_s=200) as client:
        assert 100 < await client.value("Shop/Left") <= 200


async def test_a_byte_order_mark_is_skipped_and_a_compressed_body_is_refused(tmp_path: Path) -> None:
    body = b'{"text": "tea"}'
    zipped = JSON | {"content-encoding": "gzip"}
    async with serving(shop(), tmp_path) as client, httpx.AsyncClient() as web:
        url = f"{client.node.http_address}/Shop/size"
        marked = await web.post(url, content=BOM_UTF8 + body, headers=JSON)
        refused = await web.post(url, content=gzip.compress(body), headers=zipped)
        after_a_middleware = await web.post(url, content=body, headers=zipped)
    assert (marked.json(), after_a_middleware.json()) == (3, 3)
    assert (refused.status_code, refused.headers["accept-encoding"]) == (415, "identity")


async def test_a_query_may_spell_a_bool_as_python_does(tmp_path: Path) -> None:
    async with serving(shop(), tmp_path) as client, httpx.AsyncClient() as web:
        for spelled in ("True", "False"):
            answer = await web.get(f"{client.node.http_address}/Shop/show?ok={spelled}&text={spelled}")
            assert answer.json() == f"{spelled} {spelled}"


class XRay(textmap.TextMapPropagator):
    """Like the propagator of AWS X-Ray, it uses one header with capitals."""

    @property
    def fields(self) -> set[str]:
        return {X_RAY}

    def inject(self, carrier: Any, context: Any = None, setter: Any = textmap.default_setter) -> None:
        setter.set(carrier, X_RAY, str(trace.get_current_span(context).get_span_context().trace_id))

    def extract(self, carrier: Any, context: Any = None, getter: Any = textmap.default_getter) -> Any:
        found = getter.get(carrier, X_RAY)
        if not found:
            return context
        parent = trace.SpanContext(int(found[0]), 1, is_remote=True, trace_flags=trace.TraceFlags(1))
        return trace.set_span_in_context(trace.NonRecordingSpan(parent), context)


@pytest.fixture
def x_ray(spans: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(propagate, "_HTTP_TEXT_FORMAT", XRay())


@pytest.mark.usefixtures("x_ray")
async def test_a_trace_header_with_capitals_crosses_http_and_grpc(tmp_path: Path) -> None:
    page = "https://shop.example"
    async with serving(shop(), tmp_path, origins=[page]) as client, httpx.AsyncClient() as web:
        url = f"{client.node.http_address}/Shop/trace_id"
        assert (await web.post(url, headers={X_RAY: "4711"})).json() == 4711
        traced = [(X_RAY.lower(), "4711")]
        direct = await client.begin("Shop/TraceId", metadata=traced)
        assert direct.value == 4711
        relayed = await client.value("Shop/Relay", {"address": client.address}, metadata=traced)
        assert relayed == direct.SerializeToString()
        preflight = await web.options(url, headers={"origin": page, "access-control-request-method": "POST"})
        assert X_RAY.lower() in preflight.headers["access-control-allow-headers"].split(", ")


@pytest.mark.usefixtures("x_ray")
@pytest.mark.parametrize("own", [X_RAY, X_RAY.lower(), X_RAY.upper()])
def test_an_event_keeps_the_trace_header_of_the_program_in_any_case(own: str) -> None:
    record = with_context(Span({X_RAY: "1"}), Record(b"", None, ((own, "4711"),)))
    assert carrier_in(record.headers) == {X_RAY.lower(): "4711"}
