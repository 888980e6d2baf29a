"""Workflows on a cluster: results, retries, sleeps, undoing, and what happens to mistakes in a body."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import chain, repeat
from typing import Any

import pytest
from virtual import on_cluster, until, virtual

from coterie import App, Handle, Retry, Transaction, deadline, gather, receive, sleep, step, step_key
from coterie._ops.admin.run_details import RunDetail, show_run
from coterie.errors import (
    Cancelled,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    InvalidConfiguration,
    KeyReused,
    NotFound,
    NotRunning,
    Outcome,
    Overloaded,
    Parked,
    RemoteError,
    Unavailable,
)
from coterie.testing import Cluster

app = App("shop")
stock = app.map("stock", int)
told: list[Any] = []
go_on: list[bool] = []
fast = Retry(attempts=3, base_s=0.001, longest_s=0.002)


@app.error
class Declined(Exception):
    """An answer of the bank."""


@app.transactional
async def reserve(txn: Transaction, sku: str, count: int) -> int:
    left = await txn.get(stock, sku, 10) - count
    if left < 0:
        raise Declined("sold out")
    txn.put(stock, sku, left)
    return left


@app.transactional
async def release(txn: Transaction, sku: str, count: int) -> None:
    txn.put(stock, sku, await txn.get(stock, sku, 10) + count)


async def charge(sku: str, count: int) -> str:
    told.append(("charge", step_key()))
    if count > 5:
        raise Declined("too much")
    return f"{count} {sku}"


async def refund(sku: str, count: int) -> None:
    told.append(("refund", step_key()))


async def tell(word: str) -> None:
    told.append(word)


async def fail(word: str) -> None:
    told.append(f"fail {word}")
    raise ValueError(word)


async def wait(word: str) -> str:
    told.append(f"wait {word}")
    await until(lambda: go_on)
    return word


@app.workflow
async def checkout(sku: str, count: int = 1) -> str:
    await step(reserve, sku, count, undo=release)
    return await step(charge, sku, count, undo=refund)


@app.workflow
async def parent(sku: str) -> str:
    return await step(checkout, sku, 2)


@pytest.fixture(autouse=True)
def _forget() -> None:
    told.clear()
    go_on.clear()


@on_cluster(app, nodes=2)
async def test_a_run_has_one_result_for_each_id() -> None:
    assert await checkout.options(id="1").run("tea", 2) == "2 tea"
    assert await checkout.options(id="1").run("tea", 2) == "2 tea"
    assert await checkout.handle("1").result() == "2 tea"
    assert await stock.get("tea") == 8
    with pytest.raises(KeyReused, match="checkout/1 was started with other arguments"):
        await checkout.options(id="1").start("tea", 3)
    with pytest.raises(NotFound, match="no run checkout/2"):
        await checkout.handle("2").result()
    both = await asyncio.gather(*(checkout.options(id="a/b%").run("cup", 1) for _ in range(5)))
    assert both == ["1 cup"] * 5
    assert await stock.get("cup") == 9


@on_cluster(app, nodes=2)
async def test_a_declared_error_ends_the_run_and_undoes_only_steps_that_happened() -> None:
    with pytest.raises(Declined, match="too much"):
        await checkout.run("tea", 6)
    assert await stock.get("tea") == 10
    (charged, key), (undone, same_key) = told
    assert (charged, undone) == ("charge", "refund"), "the charge may have had an effect"
    assert key == same_key
    with pytest.raises(Declined, match="sold out"):
        await checkout.run("tea", 11)
    assert await stock.get("tea") == 10, "a transaction that has failed is not undone"


@virtual
async def test_steps_are_undone_in_reverse_order() -> None:
    async def undo(word: str) -> None:
        told.append(f"undo {word}")

    async def trip() -> None:
        for word in ("flight", "hotel", "car"):
            await step(tell, word, undo=undo)
        await step(fail, "boat", undo=undo, retry=fast)

    async with declared(trip) as workflow:
        with pytest.raises(Exception, match="ValueError: boat") as caught:
            await workflow.run()
        assert type(caught.value).__name__ == "RemoteError"
    assert told == [
        *("flight", "hotel", "car"),
        *["fail boat"] * 3,
        *("undo boat", "undo car", "undo hotel", "undo flight"),
    ]


@on_cluster(app, nodes=2)
async def test_a_child_runs_once_for_its_parent() -> None:
    assert await parent("tea") == "2 tea"
    assert await stock.get("tea") == 8


@app.workflow
async def child(name: str) -> None:
    await step(tell, name, undo=tell)
    if not go_on:
        raise KeyError("a bug")
    await sleep(600)


@app.workflow
async def guardian() -> None:
    await step(tell, "parent", undo=tell)
    await step(child, "child")


@on_cluster(app, nodes=2)
async def test_a_child_is_parked_and_cancelled_with_its_parent() -> None:
    run = await guardian.start()
    with pytest.raises(Parked, match=r"the run child/.* is parked: .*KeyError"):
        await run.result()
    assert told == ["parent", "child"], "nothing is undone while the child can go on"
    go_on.append(True)
    await run.cancel()
    with pytest.raises(Cancelled):
        await run.result()
    assert told == ["parent", "child", "child", "parent"]
    told.clear()
    run = await guardian.start()
    await until(lambda: "child" in told)
    await run.cancel()
    with pytest.raises(Cancelled):
        await run.result()
    assert told == ["parent", "child", "child", "parent"]


@app.workflow
async def impatient(name: str) -> None:
    await step(child, name, timeout_s=0.05)


@app.workflow
async def unlucky() -> None:
    await step(fail, "x", retry=fast)


@app.workflow
async def unlucky_parent() -> None:
    await step(unlucky)


@on_cluster(app, nodes=2)
async def test_a_child_ends_before_the_step_that_waits_for_it() -> None:
    go_on.append(True)
    with pytest.raises(DeadlineExceeded):
        await impatient("late")
    assert told == ["late", "late"], "the child is undone"
    told.clear()
    with pytest.raises(RemoteError, match="ValueError"):
        await unlucky_parent()
    assert told == ["fail x"] * 3, "its error is not worth another attempt"


@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_a_run_can_begin_later() -> None:
    began = asyncio.get_running_loop().time()
    later = await checkout.options(id="later", after_s=20).start("tea", 1)
    then = await checkout.options(at=datetime.now(UTC) + timedelta(seconds=20)).start("tea", 1)
    assert [await later.result(), await then.result()] == ["1 tea", "1 tea"]
    assert asyncio.get_running_loop().time() - began >= 20
    with pytest.raises(InvalidArgument, match="time zone"):
        await checkout.options(at=datetime(2030, 1, 1)).start("tea", 1)  # noqa: DTZ001
    with pytest.raises(InvalidArgument, match="after_s"):
        await checkout.options(after_s=float("nan")).start("tea", 1)


class declared:  # noqa: N801
    """A cluster of an app with one workflow."""

    def __init__(self, body: Callable[..., Awaitable[Any]]) -> None:
        self.app = App("other")
        self.app.error(Declined)
        self.workflow: Any = self.app.workflow(body)  # type: ignore[call-overload]
        self.cluster = Cluster(self.app, nodes=2)

    async def __aenter__(self) -> Any:
        await self.cluster.__aenter__()
        return self.workflow

    async def show(self, run: Handle[Any]) -> RunDetail:
        return await show_run(self.cluster.nodes[0].runtime, run.path)

    async def __aexit__(self, *error: Any) -> None:
        await self.cluster.__aexit__(*error)


@virtual
async def test_a_step_is_retried_and_its_timeout_counts_as_unknown() -> None:
    async def shaky() -> int:
        told.append("shaky")
        if len(told) < 3:
            raise Unavailable("not yet")
        return len(told)

    async def slow() -> None:
        await asyncio.Event().wait()

    async def body() -> str:
        assert await step(shaky, retry=fast) == 3
        try:
            await step(slow, timeout_s=0.01, retry=Retry(attempts=1))
        except DeadlineExceeded as error:
            return str(error.outcome)
        return ""

    async with declared(body) as workflow:
        assert await workflow.run() == Outcome.UNKNOWN


@virtual
async def test_transient_step_errors_log_a_warning_only_if_they_persist(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def fail_times(kind: str, times: int) -> None:
        told.append(kind)
        if told.count(kind) <= times:
            raise {"Unavailable": Unavailable, "Overloaded": Overloaded}.get(kind, ValueError)("not yet")

    async def body() -> None:
        often = Retry(attempts=10, base_s=0.001, longest_s=0.002)
        await step(fail_times, "Unavailable", 4, retry=often)
        await step(fail_times, "Overloaded", 6, retry=often)
        await step(fail_times, "ValueError", 1, retry=often)

    async with declared(body) as workflow:
        await workflow.run()
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [text.split(": ")[1] for text in warnings] == ["Overloaded", "Overloaded", "ValueError"]


@pytest.mark.parametrize(
    ("mistake", "said"),
    [
        (lambda: asyncio.to_thread(print), "uses I/O or a thread"),
        (lambda: stock.get("tea"), "used StrongMap.* directly"),
        (lambda: step(object), "the result of the step 'object' cannot be stored"),
        (lambda: step(unstorable), "the result of the step 'unstorable' cannot be stored"),
        (lambda: step(wrong_type), "the result of the step 'wrong_type' cannot be stored"),
        (lambda: step(tell, object()), "an argument of tell cannot be compared"),  # type: ignore[arg-type]
        (lambda: step(undeclarable), "the result of the step 'undeclarable': values of type object"),
        (lambda: a_bug(), "raised KeyError"),  # noqa: PLW0108 - it comes later
    ],
)
@virtual
async def test_a_programming_error_in_a_body_parks_the_run(
    mistake: Callable[[], Awaitable[Any]], said: str
) -> None:
    async def body() -> None:
        await step(tell, "before", undo=tell)
        await mistake()

    async with declared(body) as workflow:
        run = await workflow.start()
        with pytest.raises(Parked, match=said):
            await run.result()
        assert told == ["before"], "nothing is undone"
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
        assert told[:2] == ["before", "before"], "now it is"


async def unstorable():  # type: ignore[no-untyped-def]
    return object()


async def undeclarable() -> object: ...


def a_bug() -> Awaitable[None]:
    raise KeyError("a bug")


async def wrong_type() -> int:
    return "text"  # type: ignore[return-value]


@pytest.mark.ci
@virtual
async def test_a_step_that_is_not_awaited_is_reported() -> None:
    async def body() -> None:
        step(tell, "never")  # type: ignore[unused-coroutine]

    async with declared(body) as workflow:
        with pytest.raises(Parked, match="called 'tell' without awaiting it"):
            await workflow.run()


@virtual
async def test_a_parked_run_resumes_at_the_step_where_it_stopped() -> None:
    mended: list[bool] = []

    async def body() -> str:
        await step(tell, "once")
        if not mended:
            raise KeyError("a bug")
        return "done"

    async with declared(body) as workflow:
        run = await workflow.start()
        with pytest.raises(Parked, match="KeyError"):
            await run.result()
        mended.append(True)
        await run.retry()
        assert await run.result() == "done"
        assert told == ["once"]


@virtual
async def test_a_body_that_calls_other_steps_when_it_runs_again_cannot_be_retried() -> None:
    words = chain(["first"], repeat("second"))

    async def body() -> None:
        await step(tell, next(words))
        raise KeyError("a bug")

    async with declared(body) as workflow:
        run = await workflow.start()
        with pytest.raises(Parked, match="KeyError"):
            await run.result()
        with pytest.raises(Conflict, match="step 1 is 'tell' now, but had other arguments"):
            await run.retry()


@virtual
async def test_an_owner_whose_run_was_cancelled_writes_nothing_more() -> None:
    async def body() -> None:
        await step(wait, "a", undo=tell, interruptible=True)
        await step(reserve, "tea", 1)

    async with declared(body) as workflow:
        run = await workflow.start()
        await until(lambda: told)
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
        go_on.append(True)
        assert told == ["wait a", "a"]
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()


@virtual
async def test_a_caller_that_stops_waiting_does_not_affect_the_run() -> None:
    async def body() -> str:
        return await step(wait, "a")

    async with declared(body) as workflow:
        run = await workflow.start()
        with pytest.raises(DeadlineExceeded, match="timed out waiting"), deadline(0.02):
            await run.result()
        waiting = asyncio.create_task(run.result())
        await asyncio.sleep(0)
        waiting.cancel()
        go_on.append(True)
        assert await run.result() == "a"


@virtual
async def test_a_run_takes_each_signal_once_and_in_order() -> None:
    async def body() -> list[int | None]:
        early = [await receive(number), await receive(number)]
        late = await receive(number, timeout_s=60)
        side, _ = await gather(receive(number), step(tell, "beside"))
        return [*early, late, side, await receive(number, timeout_s=0.01)]

    place = declared(body)
    number = place.app.signal("number", int)
    async with place as workflow:
        run = await workflow.options(id="1").start()
        for value in (1, 2, 3, 4):
            await run.signal(number, value)
            if value > 1:
                await asyncio.sleep(0.02)  # Now the run waits.
        assert await run.result() == [1, 2, 3, 4, None]
        with pytest.raises(Conflict, match="has ended, so it accepts no signals"):
            await run.signal(number, 5)
        with pytest.raises(InvalidArgument, match="int"):
            await run.signal(number, "6")
        with pytest.raises(NotFound):
            await workflow.handle("2").signal(number, 7)
        later = await workflow.options(after_s=60).start()
        for _ in range(100):
            await later.signal(number, 1)
        with pytest.raises(Overloaded, match="too many pending signals: 100"):
            await later.signal(number, 1)


@virtual
async def test_steps_after_a_failed_gather_are_undone_too() -> None:
    async def decline() -> None:
        raise Declined("no")

    async def undo(word: str) -> None:
        told.append(f"undo {word}")

    async def body() -> None:
        with suppress(Declined):
            await gather(step(decline), step(tell, "beside"))
        await step(tell, "after", undo=undo)
        await receive(number)

    place = declared(body)
    number = place.app.signal("number", int)
    async with place as workflow:
        run = await workflow.options(id="1").start()
        await asyncio.sleep(1)
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
    assert told == ["beside", "after", "undo after"]


@pytest.mark.parametrize("waits", [receive, lambda _: sleep(60)])
@virtual
async def test_a_step_continues_while_another_branch_waits(waits: Callable[[Any], Any]) -> None:
    async def body() -> None:
        await gather(waits(number), step(wait, "beside"))

    place = declared(body)
    number = place.app.signal("number", int)
    async with place as workflow:
        run = await workflow.options(id="1").start()
        await until(lambda: told)
        await asyncio.sleep(5)
        assert (await place.show(run)).status == "running"
        go_on.append(True)
        await asyncio.sleep(5)
        assert ("wait", "done") in {(each.step, each.state) for each in (await place.show(run)).steps}
    assert told == ["wait beside"]


@virtual
async def test_the_first_error_of_a_gather_counts_when_all_branches_have_ended() -> None:
    async def refuse(word: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        told.append(word)
        raise Declined(word)

    async def mistaken(word: str) -> None:
        await step(tell, word)
        raise KeyError(word)

    async def body(mistake: bool) -> None:
        if mistake:
            await gather(step(tell, "a"), mistaken("b"))
        await gather(step(refuse, "slow", 0.02), step(refuse, "quick", 0.0), step(tell, "last"))

    async with declared(body) as workflow:
        with pytest.raises(Declined, match="slow"):
            await workflow.run(False)
        assert sorted(told) == ["last", "quick", "slow"]
        with pytest.raises(Parked, match="KeyError: 'b'"):
            await workflow.run(True)


@virtual
async def test_a_run_continues_when_its_node_dies_or_drains() -> None:
    async def body() -> str:
        await step(tell, "once")
        return await step(wait, "a")

    place = declared(body)
    async with place as workflow:
        run = await workflow.start()
        await until(lambda: len(told) >= 2)
        await place.cluster.kill(0)
        await until(lambda: len(told) >= 3)
        await place.cluster.add()
        await place.cluster.stop(0)
        await until(lambda: len(told) >= 4)
        go_on.append(True)
        assert await run.result() == "a"
        assert told == ["once", "wait a", "wait a", "wait a"]


@on_cluster(app, nodes=2)
async def test_invalid_workflow_declarations_and_calls_are_refused() -> None:
    other = App("other")

    async def untyped(a) -> None: ...  # type: ignore[no-untyped-def]
    def plain() -> None: ...

    for function, said in ((untyped, "'a'"), (plain, "async def")):
        with pytest.raises(InvalidConfiguration, match=said):
            other.workflow(function)  # type: ignore[call-overload]
    with pytest.raises(InvalidArgument, match="in the body of a workflow"):
        step(tell, "x")  # type: ignore[unused-coroutine]
    with pytest.raises(InvalidArgument, match="in the body of a workflow"):
        sleep(1)  # type: ignore[unused-coroutine]
    with pytest.raises(InvalidArgument, match="in a step of a workflow"):
        step_key()
    with pytest.raises(InvalidArgument, match="missing a required argument: 'sku'"):
        await checkout.start()  # type: ignore[call-overload]
    with pytest.raises(InvalidArgument, match="str"):
        await checkout.start(3)  # type: ignore[call-overload]
    with pytest.raises(InvalidArgument, match="id of a run"):
        await checkout.options(id="a\nb").start("tea", 1)

    async def stranger() -> None: ...

    with pytest.raises(NotRunning, match="'stranger' is not declared"):
        await other.workflow(stranger).start()
