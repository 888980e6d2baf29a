"""A provider before anvil that fails in many ways, and whose URL is a secret."""

import asyncio
import logging
import traceback
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from ethereum_kit import ACCOUNT, BOB, EMITTER, GWEI, KEY, STRANGER, Anvil, until
from free_ports import free_ports
from virtual import deploy

from coterie import App
from coterie.errors import InvalidConfiguration, Parked
from coterie.ledger.ethereum import ChainCall, Rejected
from coterie.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]

PASSWORD, TOKEN = "hunter2", "k3y0fThePr0vider"
MOODS = ["hangs up", "fails", "redirects", "babbles", "is null", "quotes", "is limited"]


class Provider:
    def __init__(self, anvil: Anvil) -> None:
        self.port, self.mood, self.failures, self._anvil = free_ports(), "", 0, anvil
        self.url = f"http://ann:{PASSWORD}@127.0.0.1:{self.port}/v3/{TOKEN}"

    async def answer(self, request: web.Request) -> web.Response:
        asked = await request.json()
        async with self._anvil.http.post(self._anvil.url, json=asked) as reply:  # Only the answer is lost.
            honest = await reply.json()
        if asked["method"] == "eth_getTransactionCount" and asked["params"][1] != "latest":
            return web.json_response({"error": {"message": "historical state is not available"}})
        if not self.mood or (self.mood == "reverts" and asked["method"] != "eth_estimateGas"):
            return web.json_response(honest)
        self.failures += 1
        if self.mood == "hangs up":
            request.transport.abort()
        quoted = f"{self.url}, {request.path} or {TOKEN} with {PASSWORD}"
        return {
            "redirects": web.Response(status=307, headers={"Location": self.url}),
            "babbles": web.Response(text=quoted),
            "is null": web.json_response({"result": None}),
            "quotes": web.json_response({"error": {"message": f"no {quoted}"}}),
            "reverts": web.json_response({"error": {"message": f"reverted at {quoted}"}}),
            "is limited": web.json_response({"error": {"message": "your rate exceeds the plan"}}, status=429),
        }.get(self.mood, web.Response(status=503, text=quoted))

    async def fail(self, mood: str) -> None:
        self.mood, self.failures = mood, 0
        await until(lambda: self.failures >= 3)


@pytest.fixture
async def provider(anvil: Anvil) -> AsyncIterator[Provider]:
    provider, served = Provider(anvil), web.Application()
    served.router.add_post(f"/v3/{TOKEN}", provider.answer)
    runner = web.AppRunner(served, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", provider.port).start()
    yield provider
    await runner.cleanup()


def assert_discreet(*told: str | BaseException) -> None:
    """`caplog` has the records as they were made, before Coterie's own output masks anything."""
    text = "".join(
        each if isinstance(each, str) else "".join(traceback.format_exception(each)) for each in told
    )
    assert text
    assert not [secret for secret in (PASSWORD, TOKEN, KEY[2:]) if secret in text], text


async def test_a_server_needs_no_state_of_the_final_block(anvil: Anvil, provider: Provider) -> None:
    chain = anvil.chain(app := App("shop"), url=provider.url, max_fee_gwei=3)
    fees = dict.fromkeys(["maxFeePerGas", "maxPriorityFeePerGas"], hex(50 * GWEI))
    async with Cluster(app, nodes=1), asyncio.timeout(30):
        assert (await anvil.mining(chain.send(ChainCall(BOB, 1)))).succeeded
        run = await chain.send.start(ChainCall(BOB, 1000))
        await until(anvil.pool)
        await anvil.ask("eth_sendTransaction", {"from": ACCOUNT, "to": STRANGER, "nonce": "0x1"} | fees)
        with pytest.raises(Parked, match="the nonce 1"):
            await anvil.mining(run.result())
    assert await anvil.balance() == 1


async def test_a_rival_that_a_reorganisation_removes_parks_no_run(anvil: Anvil, provider: Provider) -> None:
    chain = anvil.chain(app := App("shop"), url=provider.url, max_fee_gwei=3)
    fees = dict.fromkeys(["maxFeePerGas", "maxPriorityFeePerGas"], hex(50 * GWEI))
    async with Cluster(app, nodes=1), asyncio.timeout(30):
        run = await chain.send.start(ChainCall(BOB, 1))
        await until(anvil.pool)
        await anvil.ask("eth_sendTransaction", {"from": ACCOUNT, "to": STRANGER, "nonce": "0x0"} | fees)
        await anvil.mine()
        await asyncio.sleep(0.5)  # The run sees the rival.
        await anvil.ask("anvil_reorg", 1, [])
        await anvil.ask("anvil_dropAllTransactions")
        assert (await anvil.mining(run.result())).succeeded
    assert await anvil.balance() == 1


async def test_outages_only_delay_and_reveal_nothing(
    anvil: Anvil, provider: Provider, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    chain = anvil.chain(app := App("shop"), url=provider.url)
    topic = chain.events("emitted", address=EMITTER, start=0)
    provider.mood = "fails"
    async with Cluster(app, nodes=1):
        early = await chain.send.start(ChainCall(BOB, 1))
        await provider.fail("fails")
        provider.mood = ""
        await until(anvil.pool)
        await anvil.emit(1, tag=1)
        runs = [early]
        for mood in MOODS:
            provider.mood = mood
            runs.append(await chain.send.start(ChainCall(BOB, 1)))
            await provider.fail(mood)
        provider.mood = ""
        await anvil.mining(asyncio.gather(*(run.result() for run in runs)))
        async for event in topic.read(start="earliest"):
            assert int.from_bytes(event.value.data) == 1
            break
        provider.mood = "reverts"
        with pytest.raises(Rejected) as rejected:
            await chain.send(ChainCall(BOB, 1))
    assert await anvil.balance() == await anvil.count() == len(runs)
    assert "the status 503" in caplog.text
    assert_discreet(caplog.text, rejected.value)


@pytest.mark.parametrize("host", ["127.0.0.1:1", "127.0.0.1:99999", "[::1", "a..b"])
async def test_a_url_that_leads_nowhere_is_not_revealed(
    anvil: Anvil, host: str, caplog: pytest.LogCaptureFixture
) -> None:
    chain = anvil.chain(app := App("shop"), url=f"http://ann:{PASSWORD}@{host}/{TOKEN}")
    async with Cluster(app, nodes=1) as cluster:
        caplog.set_level(logging.DEBUG)
        await chain.send.options(id="first").start(ChainCall(BOB, 1))
        await until(lambda: "will be retried" in caplog.text)
        chain = anvil.chain(app := App("shop"))
        await deploy(cluster, app)
        await anvil.mining(chain.send.handle("first").result())
    assert_discreet(caplog.text)


async def test_a_node_does_not_start_on_another_chain(
    anvil: Anvil, provider: Provider, caplog: pytest.LogCaptureFixture
) -> None:
    anvil.chain(app := App("shop"), url=provider.url, chain_id=1)
    with pytest.raises(InvalidConfiguration, match="leads to chain 31337, not 1") as refused:
        async with Cluster(app, nodes=1):
            pass
    assert_discreet(caplog.text, refused.value)
