"""Calls to a gRPC server that knows nothing of Coterie."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import grpc
import pytest
from opentelemetry.trace import get_current_span

from coterie import App, Retry, deadline
from coterie.errors import DeadlineExceeded, Outcome, Unavailable
from coterie.integrations.grpc import channel
from coterie.services import client, service
from coterie.services.resilience import BreakerConfig, Policy
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

GET, PAY = "/x.Prices/Get", "/x.Prices/Pay"
PATIENT = Policy(timeout_s=300, retry=Retry(attempts=3))


@dataclass
class Foreign:
    """It answers with each of `codes` in turn, and then with what it was sent."""

    address: str = ""
    codes: list[str] = field(default_factory=list)
    trailers: tuple[tuple[str, str], ...] = ()
    calls: list[tuple[float | None, dict[str, str]]] = field(default_factory=list)

    async def answer(self, request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        self.calls.append((context.time_remaining(), dict(context.invocation_metadata())))
        if request == b"hang":
            await asyncio.Event().wait()
        if self.codes:
            await context.abort(grpc.StatusCode[self.codes.pop(0)], "no", self.trailers)
        return request

    async def stream(self, request: bytes, context: grpc.aio.ServicerContext) -> AsyncIterator[bytes]:
        yield await self.answer(request, context)


@pytest.fixture
async def foreign() -> AsyncIterator[Foreign]:
    made = Foreign()
    methods = dict.fromkeys(("Get", "Pay"), grpc.unary_unary_rpc_method_handler(made.answer))
    methods["Watch"] = grpc.unary_stream_rpc_method_handler(made.stream)
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("x.Prices", methods)])
    made.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    yield made
    await server.stop(None)


async def test_only_safe_calls_are_retried(foreign: Foreign) -> None:
    async with channel(foreign.address, policy=PATIENT, idempotent=[GET]) as prices:
        foreign.codes = ["UNAVAILABLE"] * 2
        assert await prices.unary_unary(GET)(b"tea") == b"tea"
        foreign.codes, foreign.calls = ["UNAVAILABLE"], []
        with pytest.raises(Unavailable) as raised:
            await prices.unary_unary(PAY)(b"tea")
        assert (raised.value.outcome, len(foreign.calls)) == (Outcome.UNKNOWN, 1)
        foreign.codes, foreign.trailers = ["UNAVAILABLE"], (("coterie-outcome", "not_applied"),)
        assert await prices.unary_unary(PAY)(b"tea") == b"tea"


async def test_server_faults_open_the_breaker_and_application_errors_do_not(foreign: Foreign) -> None:
    async with channel(
        foreign.address, policy=Policy(timeout_s=300, retry=None, breaker=BreakerConfig())
    ) as prices:
        foreign.codes = ["NOT_FOUND"] * 50 + ["INTERNAL"] * 200
        raised = []
        for _ in range(250):
            with pytest.raises((grpc.aio.AioRpcError, Unavailable)) as error:
                await prices.unary_unary(GET)(b"")
            raised.append(error.type)
    assert (set(raised[:51]), raised[-1]) == ({grpc.aio.AioRpcError}, Unavailable)


@pytest.mark.usefixtures("spans")
async def test_the_deadline_and_the_trace_are_passed_on(foreign: Foreign) -> None:
    app = App("shop")

    @service(app)
    class Shop:
        async def ask(self) -> str:
            async with channel(foreign.address, policy=PATIENT) as prices:
                with deadline(100):
                    await prices.unary_unary(GET)(b"", metadata=[("own", "kept")])
                    assert [each async for each in prices.unary_stream("/x.Prices/Watch")(b"1")] == [b"1"]
                return f"{get_current_span().get_span_context().trace_id:032x}"

    shop = client(app, Shop, policy=PATIENT)
    async with Cluster(app, nodes=1):
        trace = await shop.ask()
    assert [(left_s or 999) <= 101 for left_s, _ in foreign.calls] == [True, True]
    assert [sent["traceparent"].split("-")[1] for _, sent in foreign.calls] == [trace, trace]
    assert foreign.calls[0][1]["own"] == "kept"


@pytest.mark.parametrize(("of_policy", "of_stub"), [(0.2, None), (300, 0.2)])
async def test_a_server_that_hangs_is_given_up(
    foreign: Foreign, of_policy: float, of_stub: float | None
) -> None:
    async with channel(foreign.address, policy=Policy(timeout_s=of_policy)) as prices:
        with pytest.raises(DeadlineExceeded):
            await prices.unary_unary(PAY)(b"hang", timeout=of_stub)
