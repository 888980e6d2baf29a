"""Coterie's spans arrive at the OpenTelemetry SDK as one trace, and the context travels without the SDK."""

import asyncio
import logging
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from opentelemetry import baggage, trace
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
from opentelemetry.sdk.trace import ReadableSpan
from sqlalchemy.orm import Session

from coterie import App, Retry
from coterie._core.node import connect
from coterie.events import Event, Topic
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
HEADERS = {"traceparent": f"00-{TRACE}-{SPAN}-01", "baggage": "campaign=green"}

Spans = Callable[[], Sequence[ReadableSpan]]
tracer = trace.get_tracer("program")


@pytest.fixture
def spans(spans: Spans, monkeypatch: pytest.MonkeyPatch) -> Spans:
    """Also give this module a tracer of the test's provider."""
    monkeypatch.setitem(globals(), "tracer", trace.get_tracer("program"))
    return spans


async def path_to(name: str, spans: Spans) -> list[str]:
    """Return the names of a span and its ancestors, outermost first, once all of them have ended."""
    while True:
        by_id = {each.context.span_id: each for each in spans()}
        path = [each for each in spans() if each.name == name][:1]
        while path and path[0].parent and path[0].parent.span_id in by_id:
            path.insert(0, by_id[path[0].parent.span_id])
        if path and (path[0].parent is None or path[0].parent.span_id == int(SPAN, 16)):
            return [each.name for each in path]
        await asyncio.sleep(0.01)


@asynccontextmanager
async def client_of(cluster: Cluster) -> AsyncIterator[httpx.AsyncClient]:
    mounted = cluster.app.asgi()
    transport = httpx.ASGITransport(mounted)
    async with (
        mounted.lifespan(),
        httpx.AsyncClient(transport=transport, base_url="http://localhost") as http,
    ):
        yield http


def shop(folder: Path, handled: asyncio.Queue[tuple[Event[str], object]]) -> App:
    """Return an app in which a request writes an outbox row, whose task publishes an event."""
    app, engine = App("shop"), sa.create_engine(f"sqlite:///{folder}/shop.db", poolclass=sa.NullPool)
    db, shipped = app.sqlalchemy(engine, tables := sa.MetaData()), Topic(app, "shipped", str)
    tables.create_all(engine)

    @service(app)
    class Shop:
        def buy(self) -> None:
            with Session(engine) as session, session.begin():
                db.start(session, ship, "tea")

    @app.task
    def ship(sku: str) -> None:
        shipped.sync.publish(sku)

    @shipped.subscribe_events(group="mail")
    async def notify(event: Event[str]) -> None:
        logging.getLogger("shop").warning("shipped")
        handled.put_nowait((event, baggage.get_baggage("campaign")))

    return app


async def buy(folder: Path, headers: dict[str, str]) -> tuple[Event[str], object]:
    handled: asyncio.Queue[tuple[Event[str], object]] = asyncio.Queue()
    async with Cluster(shop(folder, handled), nodes=2) as cluster, client_of(cluster) as http:
        assert (await http.post("/Shop/buy", headers=headers)).status_code == 200
        return await handled.get()


def logged_trace(caplog: pytest.LogCaptureFixture) -> str:
    [trace_id] = [vars(each)["coterie_trace_id"] for each in caplog.records if each.name == "shop"]
    return trace_id


async def test_one_trace_spans_a_request_an_outbox_row_a_task_and_an_event(
    spans: Spans, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, campaign = await buy(tmp_path, HEADERS)
    path = ["POST /Shop/buy", "start ship", "workflow ship", "step ship", "send shipped", "process shipped"]
    assert await path_to("process shipped", spans) == path
    assert {each.context.trace_id for each in spans()} == {int(TRACE, 16)}
    assert (campaign, logged_trace(caplog)) == ("green", TRACE)


async def test_without_a_provider_the_headers_are_passed_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    event, _ = await buy(tmp_path, HEADERS | {"tracestate": "a=" + "x" * 9000})
    assert {name: event.headers.get(name) for name in (*HEADERS, "tracestate")} == HEADERS | {
        "tracestate": None
    }
    assert logged_trace(caplog) == TRACE


async def test_a_malformed_traceparent_starts_a_new_trace(spans: Spans, tmp_path: Path) -> None:
    await buy(tmp_path, {"traceparent": "00-zz"})
    assert (await path_to("process shipped", spans))[0] == "POST /Shop/buy"


async def test_a_call_and_a_stream_over_the_wire_have_a_span_on_each_side(spans: Spans) -> None:
    app = App("bank")

    @service(app)
    class Bank:
        async def charge(self) -> None:
            tracer.start_span("card").end()

        async def statement(self) -> AsyncIterator[int]:
            for line in range(2):
                tracer.start_span(f"line {line}").end()
                yield line

    bank = client(app, Bank)
    async with Cluster(app, nodes=1) as cluster, connect(app, ports=cluster.nodes[0].runtime.ports):
        with tracer.start_as_current_span("script"):
            await bank.charge()
            async for line in bank.statement():
                tracer.start_span(f"read {line}").end()
        assert await path_to("card", spans) == ["script", "Bank/charge", "Bank/charge", "card"]
        assert await path_to("line 1", spans) == ["script", "Bank/statement", "Bank/statement", "line 1"]
        assert await path_to("read 1", spans) == ["script", "read 1"]


async def test_runs_of_different_requests_do_not_share_a_trace(spans: Spans) -> None:
    app = App("jobs")

    @app.task
    async def note(name: str) -> None:
        tracer.start_span(f"note {name}").end()

    async with Cluster(app, nodes=1):
        for name in ("first", "second"):
            with tracer.start_as_current_span(name):
                await note(name)
        await note("alone")
        for name in ("first", "second"):
            assert (await path_to(f"note {name}", spans))[:2] == [name, "start note"]
        assert (await path_to("note alone", spans))[0] == "start note"


@pytest.mark.nightly
def test_synchronous_code_continues_the_trace_of_its_thread(spans: Spans, tmp_path: Path) -> None:
    app = App("jobs")

    @app.task
    def note() -> None: ...

    with app.sync.connect(f"sqlite:///{tmp_path}/jobs.db"):
        for name in ("first", "second"):
            with tracer.start_as_current_span(name):
                note.sync.start()
    by_id = {each.context.span_id: each.name for each in spans()}
    assert [by_id[each.parent.span_id] for each in spans() if each.parent] == ["first", "second"]


async def test_a_failed_attempt_has_the_type_of_its_error_and_is_logged_in_its_trace(
    spans: Spans, caplog: pytest.LogCaptureFixture
) -> None:
    app, attempts = App("jobs"), []

    @app.task(retry=Retry(attempts=2))
    async def flaky() -> None:
        attempts.append(1)
        if len(attempts) == 1:
            raise KeyError("a customer's name")

    async with Cluster(app, nodes=1):
        await flaky()
    first, second = (each for each in spans() if each.name == "step flaky")
    assert (first.status.is_ok, first.attributes["error.type"], second.status.is_ok) == (
        False,
        "KeyError",
        True,
    )
    assert "customer" not in first.to_json()
    [logged] = [vars(each)["coterie_trace_id"] for each in caplog.records if each.exc_info]
    assert int(logged, 16) == first.context.trace_id


async def test_a_batch_of_events_links_to_its_publishers(spans: Spans) -> None:
    app, release = App("news"), asyncio.Event()
    news, batches = Topic(app, "news", int, partitions=1), asyncio.Queue[list[int]]()

    @news.subscribe_many(group="archive", most=10)
    async def archive(batch: list[int]) -> None:
        batches.put_nowait(batch)
        await release.wait()

    async with Cluster(app, nodes=1):
        await news.publish(0)
        assert await batches.get() == [0]
        await news.publish_many([1, 2])
        release.set()
        assert await batches.get() == [1, 2]
    [_, sent], [_, handled] = (
        [each for each in spans() if each.name == f"{verb} news"] for verb in ("send", "process")
    )
    assert (handled.parent, [link.context.span_id for link in handled.links]) == (
        None,
        [sent.context.span_id],
    )


async def test_a_mounted_gateway_nests_below_the_span_of_its_framework(spans: Spans) -> None:
    app = App("portal")

    @service(app)
    class Portal:
        async def tip(self) -> None: ...

    async with Cluster(app, nodes=1):
        api, mounted = FastAPI(), app.asgi()
        api.mount("/services", mounted)
        FastAPIInstrumentor.instrument_app(api, exclude_spans=["send", "receive"])
        transport = httpx.ASGITransport(api)
        async with (
            mounted.lifespan(),
            httpx.AsyncClient(transport=transport, base_url="http://localhost") as http,
        ):
            await http.post("/services/Portal/tip", headers=HEADERS)
    assert await path_to("POST /services/Portal/tip", spans) == [
        "POST /services",
        "POST /services/Portal/tip",
    ]


@pytest.mark.nightly
def test_a_worker_process_continues_the_trace_of_each_task() -> None:
    subprocess.run([sys.executable, Path(__file__).with_name("traced_worker.py")], check=True)


@pytest.mark.nightly
def test_a_worker_process_exports_its_last_spans_unless_the_exporter_hangs() -> None:
    program = Path(__file__).with_name("batching_worker.py")
    printed = subprocess.check_output([sys.executable, program], text=True, timeout=60)
    assert {"replaced", "last"} <= set(printed.splitlines())


@pytest.mark.nightly
def test_a_program_without_a_provider_does_not_import_opentelemetry() -> None:
    program = """
import sys
from coterie import App
from coterie.testing import Cluster

app = App("jobs")

@app.task
def note() -> None: ...

with Cluster(app, nodes=1).sync:
    note.sync()
assert "opentelemetry" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)
