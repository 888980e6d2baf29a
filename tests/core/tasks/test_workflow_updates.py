"""Signals that a run answers, and progress that a step reads back."""

import asyncio
import re

import pytest
from payload_codecs import Encrypting
from virtual import FaultyCluster, entries, on_cluster, until, virtual

from coterie import App, receive, step
from coterie.errors import Conflict, InvalidArgument, InvalidConfiguration, KeyReused, Parked
from coterie.testing import Cluster

app = App("bank", payload_codec=Encrypting())
withdraw = app.update("withdraw", int, answer=str, validate=lambda cents: cents > 0)
progress = app.query("progress", int)
seen: list[object] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    seen.clear()


@app.workflow
async def account(left: int) -> int:
    while left > 0:
        request = await receive(withdraw)
        if request.value == 13:
            raise KeyError(request.value)
        left -= request.value
        if left >= 0:
            await request.answer(f"{left} cents are left")
    return left


async def withdraw_and_fail_once() -> str:
    seen.append((await account.handle("a").status()).status)
    seen.append(answer := await account.handle("a").update(withdraw, 1))
    if len(seen) == 2:
        raise ValueError("once")
    return answer


@app.workflow
async def customer() -> str:
    return await step(withdraw_and_fail_once)


async def copy_rows(table: str) -> None:
    for row in range(await progress._reported() or 0, 4):
        seen.append(f"{table}{row}")
        await asyncio.sleep(1)
        await progress.report(row + 1)
        if seen[-1] == "a0":
            raise ValueError("once")


@app.workflow
async def copy() -> None:
    for table in "ab":
        progress.set(0)
        await step(copy_rows, table)


@on_cluster(app, nodes=2)
async def test_each_sender_of_an_update_gets_its_own_response(cluster: Cluster) -> None:
    run = await account.start(5)
    with pytest.raises(InvalidArgument, match="validator"):
        await run.update(withdraw, 0)
    with pytest.raises(InvalidArgument, match="Expected `int`"):
        await run.update(withdraw, "all")  # type: ignore[misc]
    answers = await asyncio.gather(*(run.update(withdraw, 1) for _ in range(5)))
    assert sorted(answers) == [f"{left} cents are left" for left in range(5)]
    assert await run.result() == 0
    stored = await entries(cluster.nodes[0].runtime.ports.store, app)
    assert not [each for each in stored if b"cents" in each.value]


@virtual
async def test_an_update_with_an_id_has_one_answer_even_if_the_node_dies() -> None:
    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        run = await account.start(5)
        cluster.once("/receipt/", ("killed", 0.0))
        for _ in range(2):
            assert await run.update(withdraw, 2, id="first") == "3 cents are left"
        with pytest.raises(KeyReused):
            await run.update(withdraw, 1, id="first")
        assert await run.update(withdraw, 3) == "0 cents are left"
        assert await run.result() == 0
        assert await run.update(withdraw, 2, id="first") == "3 cents are left"


@on_cluster(app)
async def test_the_sender_of_an_update_learns_that_no_response_will_come() -> None:
    with pytest.raises(Conflict, match="ended without answering"):
        await (await account.start(5)).update(withdraw, 6)
    with pytest.raises(Parked):
        await (await account.start(5)).update(withdraw, 13)


def test_signals_and_updates_share_their_names() -> None:
    with pytest.raises(InvalidConfiguration, match="twice"):
        app.signal("withdraw", int)


@on_cluster(app)
async def test_a_retried_step_sends_its_update_once() -> None:
    await account.options(id="a").start(5)
    assert await customer() == "4 cents are left"
    assert seen[:2] == seen[2:]


@on_cluster(app, needs_virtual_time=True)
async def test_a_step_continues_from_its_own_progress(cluster: Cluster) -> None:
    await copy.options(id="c").start()
    await until(lambda: "a2" in seen)
    await cluster.kill(0)
    await cluster.add()
    await copy.handle("c").result()
    assert seen == ["a0", "a1", "a2", "a2", "a3", "b0", "b1", "b2", "b3"]
    assert not [
        each for each in await entries(cluster.nodes[0].runtime.ports.store, app) if "/log/" in each.key
    ]


@virtual
async def test_the_validators_of_signals_and_updates_reject_a_value_by_returning_none() -> None:
    def digits(text: str) -> re.Match[str] | None:
        return re.fullmatch(r"\d+", text)

    doors = App("doors")
    typed = doors.signal("typed", str, validate=digits)
    tried = doors.update("tried", str, answer=bool, validate=digits)

    @doors.workflow
    async def door() -> str:
        return await receive(typed)

    async with Cluster(doors, nodes=1):
        run = await door.start()
        with pytest.raises(InvalidArgument, match="rejected the value"):
            await run.update(tried, "abc")
        with pytest.raises(InvalidArgument, match="rejected the value"):
            await run.signal(typed, "abc")
        await run.signal(typed, "17")
        assert await run.result() == "17"
