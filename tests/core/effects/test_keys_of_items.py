"""No customer is charged with the key of another, whenever the node dies and whatever the list is then.

The oracle is a bank that drops a charge whose key it has seen.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from virtual import FaultyCluster, entries, simulate, virtual

from coterie import App, Transaction, first, gather, remember, sleep, step, step_key
from coterie._ops.admin.run_changes import retry_runs
from coterie.errors import Cancelled, Parked

pytestmark = pytest.mark.nightly

type Code = Callable[[], Awaitable[None]]

app = App("keys")
customers: list[str] = []
"""What the code reads outside of `remember` and of steps, as it might go through a set or a query."""
IN_TASKS: dict[str, Code] = {}
IN_WORKFLOWS: dict[str, Code] = {}


@dataclass
class Bank:
    charged: dict[str, str] = field(default_factory=dict)
    dropped: list[str] = field(default_factory=list)
    """The customers that came with the key of another."""

    async def charge(self, customer: str, key: object) -> None:
        if self.charged.setdefault(str(key), customer) != customer:
            self.dropped.append(customer)
        await asyncio.sleep(10)


bank = Bank()


def in_a_task(code: Code) -> Code:
    return IN_TASKS.setdefault(code.__name__, code)


def in_a_workflow(code: Code) -> Code:
    return IN_WORKFLOWS.setdefault(code.__name__, code)


@app.task
async def task(name: str) -> None:
    await IN_TASKS[name]()


@app.workflow
async def workflow(name: str) -> None:
    await IN_WORKFLOWS[name]()


async def succeeds(work: Any, *arguments: str, killed_after_s: float, again: str) -> bool:
    """Run some work for a, b and c, and after a crash for `again`. Return False if it is parked."""
    customers[:], bank.charged, bank.dropped = "abc", {}, []
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await work.start(*arguments)
        await asyncio.sleep(killed_after_s)
        customers[:] = again
        await cluster.replace()
        try:
            await run.result()
        except Parked:
            return False
        return True


async def pay(customer: str) -> None:
    await bank.charge(customer, await remember(customer, uuid4))


@in_a_task
async def in_a_loop() -> None:
    for customer in [*customers]:
        await pay(customer)


@in_a_task
async def drawn_in_advance() -> None:
    keys = {customer: await remember(customer, uuid4) for customer in customers}
    for customer, key in keys.items():
        await bank.charge(customer, key)


@app.transactional
async def due(txn: Transaction) -> list[Any]:
    return [(name, 10) for name in "abc"]


@in_a_task
async def side_by_side() -> None:
    await asyncio.gather(*map(pay, customers))


@in_a_task
async def in_tasks_that_take_turns() -> None:
    turn = asyncio.Semaphore()

    async def limited(work: Coroutine[None, None, None]) -> None:
        with closing(work):
            async with turn:
                await work

    await asyncio.gather(*(limited(pay(name)) for name in customers))


async def charge(customer: str) -> None:
    await bank.charge(customer, step_key())


@app.workflow
async def child(customer: str) -> None:
    await step(charge, customer)


async def new_key(_customer: str) -> str:
    return uuid4().hex


async def pay_in_steps(customer: str) -> None:
    await step(bank.charge, customer, await step(new_key, customer), key=customer)


@in_a_workflow
async def with_the_key_of_the_step() -> None:
    for customer in [*customers]:
        await step(charge, customer)


@in_a_workflow
async def without_a_loop() -> None:
    one, two, three, *_ = *customers, "d", "e"
    await step(charge, one)
    await step(charge, two)
    await step(charge, three)


@in_a_workflow
async def by_a_number_that_a_function_looks_up() -> None:
    name_of = dict(enumerate(customers)).__getitem__
    for number in range(len(customers)):
        await step(charge, name_of(number))


@in_a_workflow
async def in_steps_that_were_made_before_the_loop() -> None:
    payments = [*map(partial(step, charge), customers)]
    for paying in payments:
        await paying


@in_a_workflow
async def in_a_race_after_a_transaction() -> None:
    one, *others = customers
    await step(due)
    await first(step(charge, one), sleep(600))
    await gather(step(charge, each) for each in others)


@in_a_workflow
async def with_a_key_from_a_step() -> None:
    todo = [*customers]
    while len(todo) > 0:
        customer, *todo = todo
        await pay_in_steps(customer)


async def pay_at(names: list[str], at: int) -> None:
    await step(charge, names[at])


@in_a_workflow
async def by_an_index_that_a_helper_uses() -> None:
    for at in range(len(names := [*customers])):
        await pay_at(names, at)


@in_a_workflow
async def in_steps_that_an_iterator_makes() -> None:
    for paying in map(partial(step, charge), [*customers]):
        await paying


async def receipts(customer: str) -> list[str]:
    await charge(customer)
    return [customer]


@in_a_workflow
async def in_the_filter_of_a_comprehension() -> None:
    _ = [customer for customer in [*customers] if await step(receipts, customer)]


@in_a_workflow
async def in_the_second_loop_of_a_comprehension() -> None:
    _ = [each for customer in [*customers] for each in await step(receipts, customer)]


@in_a_workflow
async def by_recursion() -> None:
    async def pay_all(names: list[str]) -> None:
        if names:
            await step(charge, names[0])
            await pay_all(names[1:])

    await pay_all([*customers])


@in_a_workflow
async def in_children() -> None:
    for customer in [*customers]:
        await step(child, customer)


@in_a_workflow
async def in_steps_side_by_side() -> None:
    await gather([*map(partial(step, charge), customers)])


@in_a_workflow
async def in_branches_that_take_turns() -> None:
    await gather(map(pay_in_steps, [*customers]), limit=1)


@pytest.mark.parametrize(
    ("after_s", "again"), [(5, "abc"), (15, "abc"), (5, "bac"), (15, "acb"), (5, "b"), (15, "cb")]
)
@pytest.mark.parametrize("name", [*IN_TASKS, *IN_WORKFLOWS])
def test_each_item_is_charged_once_or_the_work_is_parked(name: str, after_s: int, again: str) -> None:
    work = partial(
        succeeds, task if name in IN_TASKS else workflow, name, killed_after_s=after_s, again=again
    )
    is_done = simulate(lambda: asyncio.wait_for(work(), 3600))  # A replay waits long for a blocked task.
    charged = [*bank.charged.values()]
    assert not bank.dropped
    assert len(charged) == len({*charged})
    assert {*again} <= {*charged} if is_done else again != "abc"


@pytest.mark.parametrize("remedy", ["retry", "restart"])
@virtual
async def test_a_parked_run_continues_with_the_old_order_or_after_a_restart(remedy: str) -> None:
    customers[:], bank.charged = "abc", {}
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await workflow.options(id="it").start("with_the_key_of_the_step")
        await asyncio.sleep(5)
        customers[0] = "A"
        await cluster.replace()
        with pytest.raises(Parked, match=r"step 1 .* other arguments .* only begun"):
            await run.result()
        if remedy == "retry":
            customers[0] = "a"
            await run.retry()
        else:
            await retry_runs(cluster.nodes[0].runtime, (run.path,), restart=True)
        await run.result()
        # After a restart, the step with the other argument is a new one, with a key of its own.
        assert "".join(bank.charged.values()) == ("abc" if remedy == "retry" else "aAbc")
        assert not [each.key for each in await entries(cluster.store, app) if "/log/" in each.key]


@virtual
async def test_a_restart_gives_no_child_to_another_item() -> None:
    customers[:], bank.charged = "abc", {}
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await workflow.options(id="it").start("in_children")
        await asyncio.sleep(5)
        customers[:] = "bac"
        await cluster.replace()
        for order in "bac", "abc":
            with pytest.raises(Parked, match="only begun"):
                await run.result()
            customers[:] = order
            await retry_runs(cluster.nodes[0].runtime, (run.path,), restart=True)
        await run.result()
    assert [*bank.charged.values()] == ["a", "b", "c"]


@app.workflow
async def with_all_at_once() -> None:
    await gather([step(charge, each) for each in customers])


@virtual
async def test_a_restart_drops_only_the_step_that_was_named() -> None:
    customers[:], bank.charged, bank.dropped = "abc", {}, []
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await with_all_at_once.options(id="it").start()
        await asyncio.sleep(5)
        customers[:] = "c"
        await cluster.replace()
        for _ in "ab":
            with pytest.raises(Parked, match="only begun"):
                await run.result()
            await retry_runs(cluster.nodes[0].runtime, (run.path,), restart=True)
        await run.result()
    assert (sorted(bank.charged.values()), bank.dropped) == (["a", "b", "c"], [])


async def charge_without_an_answer(customer: str) -> None:
    await charge(customer)
    raise ConnectionResetError


@app.workflow
async def past_a_pivot() -> None:
    await step(due, pivot=True)
    await step(charge_without_an_answer, customers[0])


@virtual
async def test_a_restart_for_another_reason_still_compares_the_item() -> None:
    customers[:], bank.charged, bank.dropped = "abc", {}, []
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await past_a_pivot.options(id="it").start()
        with pytest.raises(Parked, match="cannot be undone"):
            await run.result()
        customers[:] = "bac"
        await retry_runs(cluster.nodes[0].runtime, (run.path,), restart=True)
        with pytest.raises(Parked, match="other arguments"):
            await run.result()
    assert not bank.dropped


refunded: list[str] = []


async def refund(customer: str) -> None:
    refunded.append(customer)


@app.workflow
async def with_refunds(at_once: int) -> None:
    await gather((step(charge, each, undo=refund) for each in [*customers]), limit=at_once)


@pytest.mark.parametrize(("at_once", "after_s", "left"), [(1, 15, 1), (3, 5, 2)])
@virtual
async def test_a_cancel_never_refunds_the_wrong_item(at_once: int, after_s: int, left: int) -> None:
    customers[:], refunded[:] = "abc", []
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await with_refunds.start(at_once)
        await asyncio.sleep(after_s)
        customers[:] = "axy"
        await cluster.replace()
        with pytest.raises(Parked):
            await run.result()
        await run.cancel()
        begun = r"step [\d.]+, 'charge' \(begun[^;]*\)[;.] "
        with pytest.raises(Parked, match=f"all steps were undone except for ({begun}){{{left}}}Restore"):
            await run.result()
        assert refunded == ["a"]
        customers[:] = "abc"
        await run.retry()
        with pytest.raises(Cancelled):
            await run.result()
    assert sorted(refunded) == customers[: 1 + left]


@app.task
async def as_the_guide_says() -> None:
    batch = await remember("batch", uuid4)
    for customer in [*customers]:
        await bank.charge(customer, f"{batch}/{customer}")


@pytest.mark.parametrize("again", ["abc", "cba", "c"])
@virtual
async def test_a_key_that_names_its_item_is_right_in_any_order(again: str) -> None:
    assert await succeeds(as_the_guide_says, killed_after_s=15, again=again)
    assert sorted(bank.charged.values()) == ["a", "b", "c"]
