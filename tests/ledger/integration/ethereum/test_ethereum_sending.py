"""Transactions on a real anvil. The oracle is the chain: balances, nonces and what its blocks hold."""

import asyncio
from hashlib import sha256

import pytest
from ethereum_kit import (
    ACCOUNT,
    BOB,
    CHAIN_ID,
    EMITTER,
    ETHER,
    FINAL,
    GWEI,
    KEY,
    NEW_ACCOUNT,
    NEW_KEY,
    REVERTER,
    REVERTS,
    STRANGER,
    WALLET,
    Anvil,
    until,
)
from ledger_kit import Sale, shop
from virtual import deploy

from coterie import App, step
from coterie.errors import Conflict, Parked
from coterie.ledger import Checkpoint
from coterie.ledger.ethereum import ChainCall, Mined, Rejected
from coterie.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]


async def waiting(anvil: Anvil, count: int) -> bool:
    return len(await anvil.pool()) == count


async def test_thirty_equal_payments_make_thirty_transfers(
    anvil: Anvil, caplog: pytest.LogCaptureFixture
) -> None:
    chain = anvil.chain(app := App("shop"), poll_s=0.2)

    @app.workflow
    async def pay() -> Mined:
        return await step(chain.send, ChainCall(BOB, 1000))

    async with Cluster(app, nodes=3) as cluster:
        for turn in range(5):
            for number in range(6):
                await pay.options(id=f"{turn * 6 + number}").start()
            await until(anvil.pool)
            await anvil.ask("anvil_dropAllTransactions")
            before = await anvil.balance()
            while await anvil.balance() == before:
                await asyncio.sleep(0.1)
                await anvil.mine()
            paid = await anvil.balance()
            await cluster.kill(0)
            await cluster.add()
            await anvil.ask("anvil_reorg", FINAL - 1, [])
            assert await anvil.balance() < paid
        mined = await anvil.mining(asyncio.gather(*(pay.handle(f"{n}").result() for n in range(30))))
    await anvil.mine()
    assert (await anvil.balance(), await anvil.count(), await anvil.pool()) == (30_000, 30, [])
    assert "Traceback" not in caplog.text
    assert len({each.hash for each in mined if each.succeeded}) == 30
    for each in mined:
        assert int((await anvil.transaction(each.hash))["blockNumber"], 16) == each.block


async def test_waiting_transactions_outlast_any_number_of_deaths(anvil: Anvil) -> None:
    """Five deaths within one step park a run, and after two such steps take turns of a minute."""
    chain = anvil.chain(app := App("shop"), max_fee_gwei=2)  # At the cap, no new fee ends the step.
    async with Cluster(app, nodes=1) as cluster:
        for number in range(3):
            await chain.send.options(id=f"{number}").start(ChainCall(BOB, 1))
        for _ in range(6):
            for _ in range(3):
                await anvil.ask("anvil_dropAllTransactions")
                await until(lambda: waiting(anvil, 3))
            await cluster.kill(0)
            await cluster.add()
        await anvil.mining(asyncio.gather(*(chain.send.handle(f"{n}").result() for n in range(3))))
    assert await anvil.balance() == 3


async def test_sending_in_a_single_plain_step_pays_twice_after_a_crash(anvil: Anvil) -> None:
    app, has_sent = App("shop"), asyncio.Event()

    async def send() -> None:
        fields = {"to": NEW_ACCOUNT, "value": 1000, "gas": 21_000, "gasPrice": 9 * GWEI}
        signed = WALLET.sign_transaction(fields | {"nonce": await anvil.count(), "chainId": CHAIN_ID})
        await anvil.ask("eth_sendRawTransaction", signed.raw_transaction.to_0x_hex())
        await anvil.mine()
        if not has_sent.is_set():
            has_sent.set()
            await asyncio.Event().wait()

    @app.workflow
    async def pay() -> None:
        await step(send, key="only")

    async with Cluster(app, nodes=2) as cluster:
        await pay.options(id="once").start()
        await has_sent.wait()
        await cluster.kill(0)
        await pay.handle("once").result()
    assert await anvil.balance(NEW_ACCOUNT) == 1000 * ETHER + 2000


async def test_a_node_that_stops_hands_its_transaction_over(anvil: Anvil) -> None:
    chain = anvil.chain(app := App("shop"))
    async with Cluster(app, nodes=2) as cluster:
        await chain.send.options(id="a").start(ChainCall(BOB, 1))
        await until(anvil.pool)
        await cluster.stop(0)
        assert (await anvil.mining(chain.send.handle("a").result())).succeeded
    assert await anvil.balance() == 1


async def test_an_amount_of_wei_beyond_64_bits_can_be_sent(anvil: Anvil) -> None:
    chain = anvil.chain(app := App("shop"))
    async with Cluster(app, nodes=1):
        await anvil.mining(chain.send(ChainCall(BOB, 500 * ETHER + 1)))
    assert await anvil.balance() == 500 * ETHER + 1


async def test_the_fee_rises_up_to_the_cap_under_one_nonce(anvil: Anvil) -> None:
    chain, offers = anvil.chain(app := App("shop"), max_fee_gwei=5, poll_s=0.02), set()

    async def offers_the_cap() -> bool:
        offers.update((each["nonce"], int(each["maxFeePerGas"], 16)) for each in await anvil.pool())
        return ("0x0", 5 * GWEI) in offers

    async with Cluster(app, nodes=1):
        run = await chain.send.start(ChainCall(BOB, 1))
        await until(offers_the_cap)
        with pytest.raises(Conflict):
            await run.cancel()
        await asyncio.sleep(1)
        await offers_the_cap()
        mined = await anvil.mining(run.result())
    assert len(offers) > 1
    assert max(offers) == ("0x0", 5 * GWEI)
    assert int((await anvil.transaction(mined.hash))["maxFeePerGas"], 16) == 5 * GWEI
    assert await anvil.balance() == 1


async def test_a_replaced_transaction_may_still_be_the_one_that_is_mined(anvil: Anvil) -> None:
    chain = anvil.chain(app := App("shop"))
    async with Cluster(app, nodes=1) as cluster:
        await chain.send.options(id="a").start(ChainCall(BOB, 1))
        first = (await until(anvil.pool))[0]["hash"]
        raw = await anvil.ask("eth_getRawTransactionByHash", first)
        while first in [each["hash"] for each in await anvil.pool()]:
            await asyncio.sleep(0.02)
        await cluster.kill(0)
        await anvil.ask("anvil_dropAllTransactions")
        await anvil.ask("eth_sendRawTransaction", raw)
        await anvil.mine()
        await cluster.add()
        assert (await anvil.mining(chain.send.handle("a").result())).hash == first
    assert await anvil.balance() == 1


async def test_an_empty_account_does_not_raise_the_fee(
    anvil: Anvil, caplog: pytest.LogCaptureFixture
) -> None:
    """Or the transaction would give the whole cap away as a tip, once the account is filled."""
    chain = anvil.chain(app := App("shop"))
    async with Cluster(app, nodes=1):
        run = await chain.send.start(ChainCall(BOB, 1))
        tip = int((await until(anvil.pool))[0]["maxPriorityFeePerGas"], 16)
        await anvil.ask("anvil_setBalance", ACCOUNT, "0x0")
        await anvil.ask("anvil_dropAllTransactions")
        await until(lambda: caplog.text.lower().count("insufficient funds") >= 8)
        await anvil.ask("anvil_setBalance", ACCOUNT, hex(ETHER))
        mined = await anvil.mining(run.result())
    assert int((await anvil.transaction(mined.hash))["maxPriorityFeePerGas"], 16) < 3 * tip


@pytest.mark.parametrize(
    ("call", "why"),
    [
        (ChainCall(REVERTER), "revert"),
        (ChainCall(BOB, 1001 * ETHER), "(?i)funds|less than"),
        (ChainCall(BOB, 1000 * ETHER), "(?i)funds|less than"),
        (ChainCall(NEW_ACCOUNT.swapcase().replace("X", "x")), "typing error"),
    ],
    ids=["reverts", "too much", "nothing left for the fee", "mistyped"],
)
async def test_a_call_that_would_fail_takes_no_nonce(anvil: Anvil, call: ChainCall, why: str) -> None:
    chain = anvil.chain(app := App("shop"))

    @app.workflow
    async def attempt(call: ChainCall) -> Mined:
        return await step(chain.send, call)

    async with Cluster(app, nodes=1):
        with pytest.raises(Rejected, match=why):
            await attempt(call)
        mined = await anvil.mining(attempt(ChainCall(BOB, 1)))
    assert (await anvil.transaction(mined.hash))["nonce"] == "0x0"


async def test_a_call_that_is_reverted_on_the_chain_is_not_sent_again(anvil: Anvil) -> None:
    chain = anvil.chain(app := App("shop"))
    async with Cluster(app, nodes=1):
        call = ChainCall(EMITTER, 0, (2).to_bytes(32))
        assert (await anvil.mining(chain.send(call))).succeeded
        run = await chain.send.start(call)
        await until(anvil.pool)
        await anvil.ask("anvil_setCode", EMITTER, REVERTS)
        assert not (await anvil.mining(run.result())).succeeded
    assert (await anvil.count(), await anvil.pool()) == (2, [])


async def test_the_nonces_of_terminated_runs_are_filled(anvil: Anvil) -> None:
    chain = anvil.chain(app := App("shop"))

    async with Cluster(app, nodes=1) as cluster:
        runs = [await chain.send.start(ChainCall(BOB, 1000)) for _ in range(2)]
        await until(lambda: waiting(anvil, 2))
        for run in runs:
            await run.terminate()
        await cluster.run_until_idle()
        await cluster.stop(0)  # So that no broadcast is under way.
        await anvil.ask("anvil_dropAllTransactions")
        await cluster.add()
        later = asyncio.gather(*(chain.send(ChainCall(BOB, 1)) for _ in range(3)))
        await until(lambda: waiting(anvil, 4))
        await asyncio.sleep(1)  # All three find the gap, and more than once.
        await anvil.mining(later)
        await anvil.mining(cluster.run_until_idle())
    assert (await anvil.balance(), await anvil.count()) == (3, 5)


async def test_a_foreign_transaction_with_our_nonce_parks_the_run(anvil: Anvil) -> None:
    chain = anvil.chain(app := App("shop"), max_fee_gwei=3)
    async with Cluster(app, nodes=1):
        run = await chain.send.start(ChainCall(BOB, 1000))
        ours = (await until(anvil.pool))[0]["hash"]
        fees = dict.fromkeys(["maxFeePerGas", "maxPriorityFeePerGas"], hex(50 * GWEI))
        await anvil.ask("eth_sendTransaction", {"from": ACCOUNT, "to": STRANGER, "nonce": "0x0"} | fees)
        with pytest.raises(Parked) as parked:
            await anvil.mining(run.result())
        for part in (ACCOUNT, "the nonce 0", ours, "terminate", "no other program"):
            assert part in str(parked.value)
        await run.terminate()
        await anvil.mining(chain.send(ChainCall(BOB, 1)))
    assert (await anvil.balance(), await anvil.count()) == (1, 2)


async def test_a_run_keeps_its_account_when_the_key_changes(anvil: Anvil) -> None:
    chain = anvil.chain(app := App("shop"))
    async with Cluster(app, nodes=1) as cluster:
        await chain.send.options(id="first").start(ChainCall(BOB, 1))
        await until(anvil.pool)
        chain = anvil.chain(app := App("shop"), keys=(NEW_KEY,))
        await deploy(cluster, app)
        with pytest.raises(Parked, match=f"no longer has the key of {ACCOUNT}"):
            await chain.send.handle("first").result()  # When it raises its fee.
        chain = anvil.chain(app := App("shop"), keys=(NEW_KEY, KEY))
        await deploy(cluster, app)
        run = chain.send.handle("first")
        await anvil.ask("anvil_dropAllTransactions")
        await run.retry()
        await anvil.mining(asyncio.gather(run.result(), chain.send(ChainCall(BOB, 10))))
    assert (await anvil.balance(), await anvil.count(), await anvil.count(NEW_ACCOUNT)) == (11, 1, 1)


async def test_each_new_checkpoint_is_anchored_once(anvil: Anvil) -> None:
    program = shop(anvil.folder / "shop")
    anchors = anvil.chain(program.app).anchor(program.ledger, every_s=0.2)
    async with Cluster(program.app, nodes=2):
        for size in (1, 2):
            await program.sales.publish(Sale(f"{size}"))
            await until(anvil.pool)
            await asyncio.sleep(0.6)  # More ticks find it under way.
            anchor = await anvil.mining(until(lambda key=f"{size:016}": anchors.get(key)))
            sent = await anvil.transaction(anchor.mined.hash)
            body = anchor.checkpoint.partition("\n\n")[0] + "\n"
            assert sent["input"] == f"0x{sha256(body.encode()).hexdigest()}"
            assert sent["from"] == sent["to"] == ACCOUNT.lower()
            assert Checkpoint.parse(anchor.checkpoint).size == size
        await anvil.mining(asyncio.sleep(0.6))
    assert await anvil.count() == 2
