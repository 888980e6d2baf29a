"""A client calls another app over real HTTP. The apps share no engine, key or class."""

import asyncio
import logging
import traceback
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from billing_site import Billing, Declined, Invoice, Line, OverLimit, TcpBalancer, foreign_server
from lab.servers.tls import make_certificates
from opentelemetry import trace
from virtual import until

from coterie import App, CoterieError, deadline
from coterie._core.node import Node, NodeConfig
from coterie.errors import (
    DeadlineExceeded,
    InvalidArgument,
    InvalidConfiguration,
    NotFound,
    Outcome,
    PermissionDenied,
    RemoteError,
    TooLarge,
    Unavailable,
)
from coterie.services import Policy, client, idempotency_key
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

SECRET = "a-secret-that-must-not-appear"
LINE = Line("tea", Decimal("1.10"), datetime(2027, 1, 2, tzinfo=UTC), b"\x00\xff")


class Invoices:
    """The caller's copy."""

    async def echo(self, line: Line) -> Line:
        raise NotImplementedError

    async def copy(self, invoice: Invoice, times: int = 1) -> list[Invoice]:
        raise NotImplementedError

    async def who(self) -> str:
        raise NotImplementedError

    async def charge(self, cents: int) -> int:
        raise NotImplementedError

    async def fail(self, how: str) -> None: ...

    async def hang(self) -> None: ...

    async def refund(self) -> None: ...

    async def removed(self) -> None: ...

    async def count(self, to: int, then: str = "") -> AsyncIterator[str]:
        yield ""


@pytest.fixture
async def billing() -> AsyncIterator[Billing]:
    provider = Billing()
    async with provider.running():
        yield provider


@asynccontextmanager
async def calling(
    cls: type[Any] = Invoices, errors: Sequence[Any] = (), **options: Any
) -> AsyncIterator[Any]:
    app = App("web")
    for error in errors:
        app.error(status=409)(error)
    invoices = client(app, cls, app="billing", **options)
    async with app.connect("memory:"):
        yield invoices


def told(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))


async def test_typed_values_arrive(billing: Billing) -> None:
    invoice = Invoice(number=7, cents=[1, 2])
    async with calling(at=billing.url, token=await billing.key()) as invoices:
        assert await invoices.echo(LINE) == LINE
        assert await invoices.copy(invoice, times=3) == [invoice] * 3
        assert await invoices.copy(invoice) == [invoice] * 2, "the provider's default applies"


async def test_declared_errors_arrive_and_others_reveal_nothing(billing: Billing) -> None:
    key = await billing.key()
    async with calling(errors=(Declined, OverLimit), at=billing.url, token=key) as invoices:
        with pytest.raises(Declined, match=r"^no funds$"):
            await invoices.fail("declined")
        with pytest.raises(OverLimit) as over:
            await invoices.fail("limit")
        assert over.value.limit == 5
        with pytest.raises(RemoteError, match="of the app 'billing'") as bug:
            await invoices.fail("bug")
        assert "inner" not in told(bug.value)
    async with calling(at=billing.url, token=key) as invoices:
        with pytest.raises(CoterieError, match=r"declare a class Declined with @app.error"):
            await invoices.fail("declined")


async def test_streams_arrive_with_their_errors_and_end_with_their_reader(billing: Billing) -> None:
    async with calling(errors=(Declined,), at=billing.url, token=await billing.key()) as invoices:
        assert [item async for item in invoices.count(2)] == ["line\n0", "line\n1"]
        assert [item async for item in invoices.count(0)] == []
        failing = invoices.count(1, "fail")
        assert await anext(failing) == "line\n0"
        with pytest.raises(Declined, match="no more"):
            await anext(failing)
        async with aclosing(invoices.count(1, "hang")) as endless:
            await anext(endless)
        await billing.was_cancelled.wait()


async def test_a_stream_that_is_cut_off_does_not_look_complete() -> None:
    async def cut_off(_: web.BaseRequest) -> web.Response:
        return web.Response(body=b'data: "first"\n\n', content_type="text/event-stream")

    async with foreign_server(cut_off) as url, calling(at=url) as invoices:
        items = invoices.count(2)
        assert await anext(items) == "first"
        with pytest.raises(Unavailable, match="cut off"):
            await anext(items)


async def test_the_deadline_reaches_the_provider(billing: Billing) -> None:
    async with calling(at=billing.url, token=await billing.key(), policy=Policy(timeout_s=50)) as invoices:
        with deadline(0.3), pytest.raises(DeadlineExceeded) as late:
            await invoices.hang()
        assert late.value.outcome is Outcome.UNKNOWN
        await billing.was_cancelled.wait()


async def test_a_trace_continues_in_the_provider(spans: Callable[[], Sequence[Any]]) -> None:
    billing = Billing()
    async with billing.running(), calling(at=billing.url, token=await billing.key()) as invoices:
        with trace.get_tracer("test").start_as_current_span("order") as order:
            await invoices.who()
        await until(lambda: any(span.kind is trace.SpanKind.SERVER for span in spans()), every_s=0.01)
    served = [span.context.trace_id for span in spans() if span.kind is trace.SpanKind.SERVER]
    assert set(served) == {order.get_span_context().trace_id}


async def test_each_app_has_its_own_identity_and_permissions(billing: Billing) -> None:
    for name in ("web", "portal"):
        async with calling(at=billing.url, token=await billing.key(name)) as invoices:
            assert await invoices.who() == f"app:{name}"
            with pytest.raises(PermissionDenied, match="must give this app a role"):
                await invoices.refund()
    async with calling(at=billing.url, token=await billing.key("stranger")) as invoices:
        with pytest.raises(PermissionDenied):
            await invoices.who()


async def test_a_key_belongs_to_its_app_and_survives_a_new_token(billing: Billing) -> None:
    totals = []
    for name in ("web", "web", "portal"):
        async with calling(at=billing.url, token=await billing.key(name)) as invoices:
            with idempotency_key("order-1"):
                totals.append(await invoices.charge(10))
    assert totals == [10, 10, 20]


async def test_a_lost_response_repeats_only_a_call_with_a_key(billing: Billing) -> None:
    balancer = TcpBalancer([billing.url])
    async with balancer.running() as url, calling(at=url, token=await billing.key()) as invoices:
        balancer.loses = lambda chunk: chunk.startswith(b"HTTP/1.1 200")
        with pytest.raises(Unavailable) as lost:
            await invoices.charge(1)
        assert lost.value.outcome is Outcome.UNKNOWN
        with idempotency_key("order-1"), pytest.raises(Unavailable):
            await invoices.charge(10)
        balancer.loses = lambda _: False
        with idempotency_key("order-1"):
            await invoices.charge(10)
        assert await invoices.charge(0) == 11


async def test_calls_spread_behind_a_tcp_balancer(tmp_path: Path) -> None:
    billing = Billing()
    async with billing.running(f"sqlite:///{tmp_path}/billing.db", nodes=2):
        balancer = TcpBalancer([node.http_address for node in billing.nodes])
        async with balancer.running() as url, calling(at=url, token=await billing.key()) as invoices:
            for _ in range(100):
                await invoices.who()
    assert billing.calls == {"billing-0": 50, "billing-1": 50}


async def test_a_new_field_is_ignored_only_while_it_has_its_default(billing: Billing) -> None:
    @dataclass(frozen=True)
    class NewLine(Line):
        gift: bool = False

    async def echo(self: object, line: Any) -> Any: ...

    echo.__annotations__ = {"line": NewLine, "return": NewLine}
    newer = type("Invoices", (), {"echo": echo})
    async with calling(newer, at=billing.url, token=await billing.key()) as invoices:
        line = NewLine(LINE.sku, LINE.price, LINE.due)
        assert await invoices.echo(line) == line
        with pytest.raises(InvalidArgument, match="gift") as refused:
            await invoices.echo(NewLine(LINE.sku, LINE.price, LINE.due, gift=True))
        assert refused.value.outcome is Outcome.NOT_APPLIED


class WrongCopy:
    class Invoices:
        async def charge(self, amount: int) -> int:
            raise NotImplementedError

        async def who(self) -> int:
            raise NotImplementedError

        async def count(self, to: int) -> str:
            raise NotImplementedError


async def test_a_wrong_signature_names_the_app_and_the_remedy(billing: Billing) -> None:
    key = await billing.key()
    async with calling(WrongCopy.Invoices, at=billing.url, token=key) as invoices:
        for call in (lambda: invoices.charge(1), invoices.who, lambda: invoices.count(1)):
            with pytest.raises(CoterieError, match=r"(?s)the app 'billing'.*copy the signature"):
                await call()
    async with calling(at=billing.url, token=key) as invoices:
        with pytest.raises(NotFound, match=r"(?s)the app 'billing'.*check the URL"):
            await invoices.removed()


async def test_a_wrong_token_or_url_names_the_remedy_and_not_the_token(
    billing: Billing, caplog: pytest.LogCaptureFixture
) -> None:
    def broken() -> str:
        raise RuntimeError(SECRET)

    caplog.set_level(logging.DEBUG)
    cases: list[tuple[str, Any, str]] = [
        (billing.url, lambda: SECRET, "COTERIE_APP_BILLING_TOKEN"),
        (billing.url, None, "COTERIE_APP_BILLING_TOKEN"),
        (billing.url, broken, "the function in token="),
        ("http://127.0.0.1:1", lambda: SECRET, "its URL is correct"),
    ]
    for url, token, remedy in cases:
        async with calling(at=url, token=token, policy=Policy(retry=None)) as invoices:
            with pytest.raises(CoterieError, match=f"(?s)the app 'billing'.*{remedy}") as refused:
                await invoices.who()
        assert refused.value.outcome is Outcome.NOT_APPLIED
        assert SECRET not in told(refused.value)
    assert SECRET not in caplog.text


@pytest.mark.parametrize("url", ["billing:8400", "ftp://billing", "http://", f"http://me:{SECRET}@billing"])
def test_an_unusable_url_is_refused_when_it_is_declared(url: str) -> None:
    with pytest.raises(InvalidConfiguration, match="the URL of the app 'billing'") as refused:
        client(App("web"), Invoices, app="billing", at=url)
    assert SECRET not in str(refused.value)


@pytest.mark.parametrize(
    ("status", "error"),
    [(503, Unavailable), (429, Unavailable), (404, Unavailable), (200, Unavailable), (504, DeadlineExceeded)],
)
async def test_the_response_of_a_proxy_has_an_unknown_outcome(status: int, error: type[CoterieError]) -> None:
    requests = []

    async def refuse(request: web.BaseRequest) -> web.Response:
        requests.append(request)
        return web.Response(status=status, text="<html>Sorry</html>", headers={"retry-after": "0"})

    async with foreign_server(refuse) as url, calling(at=url) as invoices:
        with pytest.raises(error, match="the app 'billing'") as raised:
            await invoices.charge(1)
    assert raised.value.outcome is Outcome.UNKNOWN
    assert len(requests) == 1


async def test_a_redirect_is_not_followed(billing: Billing) -> None:
    async def redirect(request: web.BaseRequest) -> web.Response:
        return web.Response(status=307, headers={"location": billing.url + request.path})

    async with foreign_server(redirect) as url, calling(at=url, token=await billing.key()) as invoices:
        with pytest.raises(Unavailable, match="redirects are not followed"):
            await invoices.who()
    assert not billing.calls


@pytest.mark.parametrize("content_type", ["application/json", "text/event-stream"])
async def test_an_endless_response_is_cut_off(content_type: str) -> None:
    async def flood(request: web.BaseRequest) -> None:
        response = web.StreamResponse(headers={"content-type": content_type})
        await response.prepare(request)
        while True:
            await response.write(b" " * 1024 * 1024)

    async with foreign_server(flood) as url, calling(at=url, policy=Policy(timeout_s=60)) as invoices:
        call = invoices.who() if content_type == "application/json" else anext(invoices.count(1))
        with pytest.raises(TooLarge, match="the app 'billing'"):
            await call


async def test_certificates_are_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = await make_certificates(tmp_path, [])
    billing = Billing()
    async with billing.running(certificate=str(files.certificate), private_key=str(files.key)):
        options = {"at": billing.url, "token": await billing.key(), "policy": Policy(retry=None)}
        async with calling(**options) as invoices:
            with pytest.raises(Unavailable, match="COTERIE_APP_BILLING_CA_FILE"):
                await invoices.who()
        monkeypatch.setenv("COTERIE_APP_BILLING_CA_FILE", str(files.ca))
        async with calling(**options) as invoices:
            assert await invoices.who() == "app:web"


async def test_settings_come_from_the_file_and_the_environment(
    billing: Billing, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("token").write_text(await billing.key("web") + "\n")
    Path("coterie.toml").write_text(
        f'[services.apps.billing]\nurl = "{billing.url}/"\ntoken_file = "token"\n'
    )
    async with calling() as invoices:
        assert await invoices.who() == "app:web"
        Path("token").write_text(await billing.key("portal"))

        async def is_rotated() -> bool:
            return bool(await invoices.who() == "app:portal")

        await until(is_rotated, every_s=0.1)
    monkeypatch.setenv("COTERIE_APP_BILLING_TOKEN", await billing.key("web"))
    async with calling() as invoices:
        assert await invoices.who() == "app:web"


async def test_a_function_is_asked_for_the_token_of_each_call(billing: Billing) -> None:
    keys = [await billing.key("portal"), await billing.key("web")]

    async def token() -> str:
        return keys.pop()

    async with calling(at=billing.url, token=token) as invoices:
        assert [await invoices.who(), await invoices.who()] == ["app:web", "app:portal"]


async def test_a_node_does_not_start_without_the_url() -> None:
    app = App("web")
    client(app, Invoices, app="billing")
    with pytest.raises(InvalidConfiguration, match="COTERIE_APP_BILLING_URL"):
        await asyncio.create_task(Node(app, NodeConfig(engine="memory:", http="off")).start())


async def test_a_test_does_not_call_the_app_in_the_settings(
    billing: Billing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COTERIE_APP_BILLING_URL", billing.url)
    monkeypatch.setenv("COTERIE_APP_BILLING_TOKEN", await billing.key())
    app = App("web")
    invoices = client(app, Invoices, app="billing")
    async with Cluster(app, nodes=1):
        with pytest.raises(InvalidConfiguration, match="not part of this test"):
            await invoices.who()
    assert not billing.calls
