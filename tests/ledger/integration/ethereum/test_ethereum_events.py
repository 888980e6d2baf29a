"""The events of a contract on a real anvil, as a topic."""

import asyncio
from typing import Any

import pytest
from ethereum_kit import EMITTER, FINAL, STRANGER, Anvil, until

from coterie import App
from coterie.events import Topic
from coterie.ledger.ethereum import ChainLog
from coterie.ledger.ethereum.logs import ContractFollower
from coterie.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(120)]


async def read(topic: Topic[ChainLog], last_tag: int) -> list[tuple[int, int]]:
    """Return the tag and the number of all events before the first with `last_tag`."""
    found = []
    async for event in topic.read(start="earliest"):
        if (tag := int.from_bytes(event.value.data)) == last_tag:
            break
        found.append((tag, int(event.value.topics[0], 16)))
    return found


async def test_only_final_events_arrive_once_and_in_order(anvil: Anvil) -> None:
    await anvil.emit(1, tag=0)
    start = int(await anvil.ask("eth_blockNumber"), 16) + 1
    await anvil.emit(2, tag=1)
    topic = anvil.chain(app := App("shop")).events("emitted", address=EMITTER, start=start)
    async with Cluster(app, nodes=2):
        await anvil.mine()
        await anvil.emit(1, tag=666)
        await anvil.mine(FINAL - 2)
        await read(topic, 1)  # So it has seen the chain with the event that is about to go.
        await anvil.ask("anvil_reorg", FINAL - 1, [])
        await anvil.emit(3, tag=2)
        await anvil.emit(1, tag=9)
        assert await anvil.mining(read(topic, 9)) == [(1, 0), (1, 1), (2, 0), (2, 1), (2, 2)]
        first = (await anvil.ask("eth_getLogs", {"fromBlock": hex(start), "toBlock": hex(start)}))[0]
        async for event in topic.read(start="earliest"):
            topics, transaction = tuple(first["topics"]), first["transactionHash"]
            assert event.value == ChainLog(EMITTER, topics, (1).to_bytes(32), start, 0, transaction)
            break


async def test_a_node_dies_within_a_block_of_many_events(
    anvil: Anvil, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare, commits, hangs = ContractFollower.__init__, [], asyncio.Event()

    def hanging_after_one_commit(self: Any, *arguments: Any, **options: Any) -> None:
        declare(self, *arguments, **options)
        publish = self._publish

        async def published(before: Any, after: Any, logs: list[ChainLog]) -> None:
            await publish(before, after, logs)
            commits.append(len(logs))
            if logs and not hangs.is_set():
                hangs.set()
                await asyncio.Event().wait()

        self._publish = published

    monkeypatch.setattr(ContractFollower, "__init__", hanging_after_one_commit)
    topic = anvil.chain(app := App("shop")).events("emitted", address=EMITTER, start=0)
    async with Cluster(app, nodes=1) as cluster:
        await anvil.emit(1500, tag=1)
        await anvil.emit(1, tag=9)
        await anvil.mining(hangs.wait())
        assert 0 < sum(commits) < 1500
        await cluster.add()
        await cluster.kill(0)
        assert await anvil.mining(read(topic, 9)) == [(1, number) for number in range(1500)]


async def test_a_reorganisation_below_the_confirmations_stops_the_topic(
    anvil: Anvil, caplog: pytest.LogCaptureFixture
) -> None:
    topic = anvil.chain(app := App("shop"), confirmations=1).events("emitted", address=EMITTER, start=0)
    async with Cluster(app, nodes=1) as cluster:
        await anvil.emit(1, tag=1)
        await anvil.mine()
        await read(topic, 1)
        await anvil.ask("anvil_reorg", 3, [])
        await anvil.emit(1, tag=2)
        await anvil.mine(FINAL)
        for _ in range(2):  # Another node does not go on either.
            await until(lambda: "replaced a block that was considered final" in caplog.text)
            assert any(each.levelname == "ERROR" for each in caplog.records)
            await cluster.stop(0)
            caplog.clear()
            await cluster.add()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(read(topic, 2), 0.5)


@pytest.mark.parametrize(("count", "size"), [(100, 30_000), (1, 1_500_000)])
async def test_large_events_arrive_or_raise_an_alarm(
    anvil: Anvil, count: int, size: int, caplog: pytest.LogCaptureFixture
) -> None:
    topic = anvil.chain(app := App("shop")).events("emitted", address=EMITTER, start=0)
    await anvil.ask("anvil_setCode", EMITTER, f"0x{f'62{size:06x}5fa0' * count}")  # LOG0 of zeros.
    await anvil.ask("eth_sendTransaction", {"from": STRANGER, "to": EMITTER, "gas": hex(29_000_000)})
    await anvil.mine(FINAL + 1)
    async with Cluster(app, nodes=1, engine="sqlite"):
        if count == 1:
            await until(lambda: "stopped following" in caplog.text)
            return
        async for event in topic.read(start="earliest"):
            assert len(event.value.data) == size
            if event.value.position == count - 1:
                break
