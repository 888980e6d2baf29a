"""Calls over gRPC keep the gateway's promises: outcomes, keys, deadlines, streams, limits and access."""

import asyncio
import logging
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from grpc_site import BEARER, TOKEN, Client, refusal, serving

from coterie import App, receive, remaining_s
from coterie._core.node import Node, NodeConfig
from coterie.access import ANYONE, restrict
from coterie.errors import InvalidConfiguration, Outcome, Unavailable
from coterie.services import ServiceSettings, idempotent, service

pytestmark = pytest.mark.ci

app = App("shop")
paid = app.map("paid", int)
approved = app.signal("approved", bool)


class Seen:
    def __init__(self) -> None:
        self.begun, self.ended, self.go = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.items = 0


SEEN = [Seen()]


@pytest.fixture
def seen() -> Seen:
    SEEN[0] = Seen()
    return SEEN[0]


@app.error(status=409)
class SoldOut(Exception):
    pass


@app.error(status=409)
@dataclass
class OutOfStock(Exception):
    sku: str
    left: int


@service(app, allow=ANYONE)
class Shop:
    @idempotent
    async def pay(self, cents: int, note: str = "") -> int:
        return await paid.update("total", lambda before: before + cents, default=0)

    async def reserve(self) -> None:
        raise OutOfStock(sku="tea", left=3)

    async def fail(self, how: str) -> None:
        raise {
            "declared": SoldOut("no tea for Zoë" * 1000),
            "bug": ValueError("the password is hunter2"),
            "refused": Unavailable("not now", outcome=Outcome.NOT_APPLIED),
            "lost": Unavailable("no answer", outcome=Outcome.UNKNOWN),
        }[how]

    async def left(self) -> float | None:
        return remaining_s()

    async def wait(self) -> str:
        SEEN[0].begun.set()
        try:
            await SEEN[0].go.wait()
        finally:
            SEEN[0].ended.set()
        return "done"

    async def tricky(self) -> AsyncIterator[dict[str, str]]:
        yield {"$error": "only data"}
        raise SoldOut("no more")

    async def flood(self) -> AsyncIterator[bytes]:
        try:
            while True:
                SEEN[0].items += 1
                yield bytes(100_000)
        finally:
            SEEN[0].ended.set()


@restrict(app, start=ANYONE)
@app.workflow
async def ship(sku: str) -> str:
    return f"{sku}: {await receive(approved)}"


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with serving(app, tmp_path, timeout_s=300, workflows={"ship": ("approved",)}) as made:
        yield made


async def health(client: Client, name: str = "") -> str:
    answer = await health_pb2_grpc.HealthStub(client.channel).Check(
        health_pb2.HealthCheckRequest(service=name)
    )
    return str(health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status))


def listing(client: Client, *metadata: tuple[str, str]) -> Any:
    asked = [reflection_pb2.ServerReflectionRequest(list_services="")]
    return reflection_pb2_grpc.ServerReflectionStub(client.channel).ServerReflectionInfo(
        asked, metadata=metadata
    )


async def test_an_ordinary_method_refuses_the_key_of_an_anonymous_caller(tmp_path: Path) -> None:
    async with serving(app, tmp_path, api_keys=True) as client:
        assert await client.value("Shop/Left", {})
        refused = client.begin("Shop/Left", {}, metadata=[("idempotency-key", "7")])
        assert (await refusal(refused))[:2] == ("UNAUTHENTICATED", "not_applied")


async def test_a_payment_that_is_repeated_with_its_key_takes_effect_once(client: Client) -> None:
    key = [("idempotency-key", "7"), ("x-request-id", "mine")]
    assert [await client.value("Shop/Pay", {"cents": 5}, metadata=key) for _ in range(2)] == [5, 5]
    other = client.begin("Shop/Pay", {"cents": 6}, metadata=key)
    assert (await refusal(other))[0] == "INVALID_ARGUMENT"
    trailers = await other.trailing_metadata()
    assert (trailers["coterie-code"], trailers["x-request-id"]) == ("key_reused", "mine")


async def test_a_declared_error_has_its_fields(client: Client) -> None:
    call = client.begin("Shop/Reserve")
    assert await refusal(call) == ("FAILED_PRECONDITION", "unknown", '{"sku":"tea","left":3}')
    assert unquote((await call.trailing_metadata())["coterie-fields"]) == '{"sku":"tea","left":3}'


async def test_the_health_of_an_unknown_service_is_not_found(client: Client) -> None:
    assert await health(client, "shop.Shop") == "SERVING"
    with pytest.raises(grpc.aio.AioRpcError, match="NOT_FOUND"):
        await health(client, "billing.Invoices")


async def test_only_a_call_without_effect_is_unavailable(client: Client) -> None:
    told = {how: await refusal(client.begin("Shop/Fail", {"how": how})) for how in ("refused", "lost", "bug")}
    assert told["refused"][:2] == ("UNAVAILABLE", "not_applied")
    assert told["lost"][:2] == ("UNKNOWN", "unknown")
    assert told["bug"][:2] == ("INTERNAL", "unknown")
    assert "hunter2" not in told["bug"][2]
    code, _, details = await refusal(client.begin("Shop/Fail", {"how": "declared"}))
    assert (code, details[:14]) == ("FAILED_PRECONDITION", "no tea for Zoë")


async def test_the_method_gets_the_deadline_up_to_the_limit(client: Client) -> None:
    assert 0 < await client.value("Shop/Left", timeout=100) <= 101  # grpcio rounds it up.
    assert 101 < round(await client.value("Shop/Left", timeout=10_000), 6) <= 300  # A difference of floats.


async def test_a_call_ends_when_its_client_leaves(client: Client, seen: Seen) -> None:
    call = client.begin("Shop/Wait")
    await seen.begun.wait()
    call.cancel()
    await seen.ended.wait()


async def test_a_stream_distinguishes_its_items_from_its_error(client: Client) -> None:
    call = client.begin("Shop/Tricky")
    assert dict((await call.read()).value) == {"$error": "only data"}
    with pytest.raises(grpc.aio.AioRpcError, match="no more"):
        await call.read()
    assert (await call.trailing_metadata())["coterie-code"] == "SoldOut"


async def test_a_cancelled_stream_logs_nothing(
    client: Client, seen: Seen, caplog: pytest.LogCaptureFixture
) -> None:
    call = client.begin("Shop/Flood")
    await call.read()
    call.cancel()
    await seen.ended.wait()
    await client.node.close()
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.usefixtures("settable_limits")
async def test_a_stream_that_nobody_reads_waits_and_is_dropped(tmp_path: Path, seen: Seen) -> None:
    async with serving(app, tmp_path, stall_timeout_s=0.5) as client:
        call = client.begin("Shop/Flood")
        await seen.ended.wait()
        assert seen.items < 200
        with pytest.raises(grpc.aio.AioRpcError, match="has not read the response"):
            _ = [each async for each in call]


async def test_a_run_is_started_followed_and_signalled(client: Client) -> None:
    run = {"id": (await client.value("WorkflowsShip/Start", {"arguments": {"sku": "tea"}})).id}
    states = client.begin("WorkflowsShip/Follow", run)
    await client.begin("WorkflowsShip/SignalApproved", {**run, "value": False})
    assert [each.value.status async for each in states][-1] == "done"
    assert await client.value("WorkflowsShip/Result", run) == "tea: False"


async def test_unauthenticated_callers_can_only_check_health(tmp_path: Path) -> None:
    async with serving(app, tmp_path, TOKEN) as client:
        unknown = client.channel.unary_unary("/shop.Shop/Steal")
        silent = client.channel.stream_unary("/shop.Shop/Pay")()  # It is refused before it sends a request.
        # If the refusal overtakes a write to a stream, grpc.aio reports an error of its own instead.
        reflecting = reflection_pb2_grpc.ServerReflectionStub(client.channel).ServerReflectionInfo()
        calls = [client.begin("Shop/Pay", b"\xff"), unknown(b""), reflecting, silent]
        [told] = {await refusal(each) for each in calls}
        assert told[0] == "UNAUTHENTICATED"
        assert await health(client) == "SERVING"
        assert await client.value("Shop/Pay", {"cents": 1}, metadata=[BEARER]) == 1
        assert (await refusal(unknown(b"", metadata=[BEARER])))[0] == "UNIMPLEMENTED"
        [answer] = [each async for each in listing(client, BEARER)]
        assert "shop.Shop" in [each.name for each in answer.list_services_response.service]


@pytest.mark.nightly
@pytest.mark.usefixtures("settable_limits")
async def test_large_slow_and_silent_requests_are_refused(tmp_path: Path) -> None:
    limits = {"max_body_bytes": 1000, "body_timeout_s": 0.5, "head_timeout_s": 2}
    async with serving(app, tmp_path, "", **limits) as client:
        large = client.begin("Shop/Pay", {"cents": 1, "note": "x" * 1000})
        assert (await refusal(large))[0] == "RESOURCE_EXHAUSTED"
        heavy = client.begin("Shop/Pay", {"cents": 1}, metadata=[("baggage", "x" * 20_000)])
        assert (await refusal(heavy))[0] == "RESOURCE_EXHAUSTED"
        slow = client.channel.stream_unary("/shop.Shop/Pay")
        assert (await refusal(slow()))[:2] == ("DEADLINE_EXCEEDED", "not_applied")
        assert (await refusal(slow(iter([]))))[:2] == ("INVALID_ARGUMENT", "not_applied")
        reader, writer = await asyncio.open_connection(*client.address.split(":"))
        await reader.read()  # Until the server has hung up.
        writer.close()
        assert await paid.get("total") is None


async def test_a_node_that_drains_finishes_its_calls(client: Client, seen: Seen) -> None:
    call = client.begin("Shop/Wait")
    await seen.begun.wait()
    drained = asyncio.create_task(client.node.drain(300))
    assert await health(client) == "NOT_SERVING"
    seen.go.set()
    assert (await call).value == "done"
    assert await drained == 0


async def test_a_call_that_is_cut_off_does_not_invite_a_retry(client: Client, seen: Seen) -> None:
    call = client.begin("Shop/Wait")
    await seen.begun.wait()
    await client.node.drain(0.1)
    await client.node.close()
    assert (await refusal(call))[:2] == ("UNKNOWN", "unknown")


async def test_a_port_that_is_taken_or_open_to_all_is_refused(client: Client, tmp_path: Path) -> None:
    for address, told in ((client.address, "is in use"), ("0.0.0.0:0", "needs a token")):
        config = NodeConfig(http="127.0.0.1:0", data=str(tmp_path / "other"))
        with pytest.raises(InvalidConfiguration, match=told):
            await Node(app, config.with_settings(ServiceSettings(grpc=address))).start()
    with pytest.raises(InvalidConfiguration, match="http is off"):
        Node(app, NodeConfig(http="off", extensions=(ServiceSettings(grpc="127.0.0.1:0"),)))
