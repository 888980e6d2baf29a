"""An unreadable result, a refused credential or a wrong address parks work, and never fails or undoes it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import make_dataclass
from typing import Any

import pytest
from virtual import deploy, virtual

from coterie import App, CoterieError, Handle, Retry, step
from coterie._ops.admin.run_details import show_run
from coterie._ops.doctor.doctor import doctor
from coterie.access import Role, grant
from coterie.actors import Actor, actor
from coterie.errors import Conflict, NotFound, PermissionDenied
from coterie.events import Topic
from coterie.services import client, export_workflow, idempotent, remote_workflow, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

happened: list[str] = []
ONCE = Retry(attempts=1)
Receipt = make_dataclass("Receipt", [("number", int)])
NewReceipt = make_dataclass("Receipt", [("number", int), ("currency", str)])
OtherReceipt = make_dataclass("Receipt", [("serial", int)])


@pytest.fixture(autouse=True)
def forget() -> None:
    happened.clear()


class NoFunds(CoterieError):
    pass


async def debit() -> None: ...


async def refund() -> None:
    happened.append("refund")


async def pay() -> None:
    happened.append("pay")


async def screen() -> None:
    if "fixed" not in happened:
        raise KeyError("a bug")


def returning(receipt: type, function: Any) -> Any:
    function.__annotations__["return"] = receipt
    return function


def receipt_of(kind: type) -> object:
    return kind(7, "EUR") if kind is NewReceipt else kind(7)


def clearing_house(*, member: str = "app:bank", receipt: type = Receipt, is_empty: bool = False) -> App:
    """Return a release of the provider. With `is_empty`, it stands for another app at the same URL."""
    app = App("clearing")
    app.error(status=409)(NoFunds)
    allowed = grant(app, Role("member"), to=[member])

    async def charge(self: object) -> object:
        await pay()
        return receipt_of(receipt)

    async def quotes(self: object) -> AsyncIterator[int]:
        await pay()
        yield 7

    async def find(self: object) -> None:
        raise NotFound("no such account")

    async def withdraw(self: object) -> None:
        happened.append("asked")
        if "fixed" not in happened:
            raise NoFunds("the account is empty")

    async def settle() -> object:
        await asyncio.sleep(1)
        await step(pay)
        await asyncio.sleep(1)
        return receipt_of(receipt)

    methods = {"charge": returning(receipt, charge), "quotes": quotes, "find": find, "withdraw": withdraw}
    service(app, allow=allowed)(type("Others" if is_empty else "Fees", (), methods))
    if not is_empty:
        export_workflow(app, allow=allowed)(app.workflow(returning(receipt, settle)))
    return app


bank = App("bank")
bank.error(status=409)(NoFunds)


class Fees:
    async def charge(self) -> Receipt: ...  # type: ignore[valid-type, empty-body]

    async def quotes(self) -> AsyncIterator[int]:
        yield 0

    async def find(self) -> None: ...

    async def withdraw(self) -> None: ...


fees = client(bank, Fees, app="clearing")


@remote_workflow(bank, app="clearing")
async def settle() -> Receipt: ...  # type: ignore[valid-type, empty-body]


async def call() -> None:
    await fees.charge()


async def call_and_catch() -> None:
    with suppress(Exception):
        await fees.charge()


async def stream() -> None:
    assert [each async for each in fees.quotes()] == [7]


async def start_and_wait() -> None:
    await settle()


WAYS = {each.__name__: each for each in (call, call_and_catch, stream, start_and_wait)}


@bank.workflow
async def transfer(way: str) -> None:
    await step(debit, undo=refund)
    if way in WAYS:
        await step(WAYS[way])
    elif way == "repeatable":
        await step(call, repeatable=True)
    else:
        await step(settle, pivot=way == "pivot")


@bank.task
async def pay_salary() -> None:
    await fees.withdraw()


@bank.workflow
async def payroll() -> None:
    await step(fees.withdraw)


async def status_soon(run: Handle[Any]) -> str:
    await asyncio.sleep(100)
    return (await run.status()).status


@pytest.mark.parametrize("way", [*WAYS, "repeatable", "child", "pivot"])
@pytest.mark.parametrize(
    ("slip", "remedy"), [({"member": "app:other"}, "a role"), ({"is_empty": True}, "check the URL")], ids=str
)
@virtual
async def test_a_missing_role_or_a_wrong_url_parks_the_run(
    way: str, slip: dict[str, Any], remedy: str
) -> None:
    provider = clearing_house(**slip)
    async with Cluster(bank, provider, nodes=1) as cluster:
        run = await transfer.start(way)
        assert await status_soon(run) == "parked"
        findings = (await doctor(cluster.nodes[0].runtime)).findings
        (parked,) = (each.summary for each in findings if each.check == "parked_workflows")
        assert "'clearing'" in parked
        assert remedy in parked
        await deploy(cluster.of(provider), clearing_house())
        await run.retry()
        await run.result()
    assert happened == ["pay"]


@pytest.mark.parametrize("way", ["call", "child", "pivot"])
@virtual
async def test_a_run_that_was_refused_can_be_undone(way: str) -> None:
    async with Cluster(bank, clearing_house(member="app:other"), nodes=1):
        run = await transfer.start(way)
        await asyncio.sleep(10)
        await run.retry()
        await asyncio.sleep(10)
        await run.cancel()
        assert await status_soon(run) == "cancelled"
    assert happened == ["refund"]


@virtual
async def test_other_code_still_gets_the_errors() -> None:
    async with Cluster(bank, clearing_house(member="app:other"), nodes=1):
        with pytest.raises(PermissionDenied):
            await fees.charge()
    async with Cluster(bank, clearing_house(is_empty=True), nodes=1):
        with pytest.raises(NotFound, match="check the URL"):
            await fees.charge()


@bank.task
async def look_up() -> None:
    await fees.find()


@virtual
async def test_a_method_that_finds_nothing_is_no_wrong_url() -> None:
    async with Cluster(bank, clearing_house(), nodes=1):
        assert await status_soon(await look_up.start()) == "failed"


@pytest.mark.parametrize("way", ["call", "call_and_catch", "repeatable", "start_and_wait", "child"])
@virtual
async def test_a_result_that_the_caller_cannot_read_parks_the_run(way: str) -> None:
    async with Cluster(bank, clearing_house(receipt=OtherReceipt), nodes=1):
        assert await status_soon(await transfer.start(way)) == "parked"
    assert happened == ["pay"]


@pytest.mark.parametrize("way", ["child", "start_and_wait"])
@virtual
async def test_a_result_that_the_provider_cannot_read_lets_the_run_wait(way: str) -> None:
    provider = clearing_house()
    async with Cluster(bank, provider, nodes=1) as cluster:
        providers = cluster.of(provider)
        run = await transfer.start(way)
        while not happened:
            await asyncio.sleep(0.001)
        cluster.network.cut("bank", "clearing")
        await asyncio.sleep(5)
        await deploy(providers, clearing_house(receipt=NewReceipt))
        cluster.network.heal("bank", "clearing")
        await asyncio.sleep(100)
        status = await run.status()
        assert status.blocked_by == "the app 'clearing'"
        assert "cannot read its result" in status.error
        await deploy(providers, clearing_house())
        await run.result()
    assert happened == ["pay"]


def shop(receipt: type) -> tuple[App, Any]:
    """Return a release of an app whose parent waits for a local child."""
    app = App("shop")

    async def settle() -> object:
        if "fixed" not in happened:
            raise KeyError("a bug in a body parks the run, and its parent")
        await step(pay)
        return receipt_of(receipt)

    child = app.workflow(returning(receipt, settle))

    async def wait_for_handle() -> None:
        await child.options(id="c").run()

    @app.workflow
    async def order(way: str) -> None:
        await step(debit, undo=refund)
        await step(child.options(id="c") if way == "child" else wait_for_handle, key="c")

    return app, (order, child)


@pytest.mark.parametrize("way", ["child", "handle"])
@virtual
async def test_a_local_result_that_a_new_release_cannot_read_parks_the_run(way: str) -> None:
    old, (old_order, child) = shop(Receipt)
    new, (order, _) = shop(NewReceipt)
    async with Cluster(old, nodes=1) as cluster:
        assert await status_soon(await old_order.options(id="7").start(way)) == "parked"
        happened.append("fixed")
        await child.handle("c").retry()
        await child.handle("c").result()
        await deploy(cluster, new)
        await order.handle("7").retry()
        assert await status_soon(order.handle("7")) == "parked"
        assert "currency" in (await order.handle("7").status()).error
        await deploy(cluster, old)
        await old_order.handle("7").retry()
        await old_order.handle("7").result()
    assert happened == ["fixed", "pay"]


# Pivots.

registry = App("registry")


async def release() -> None:
    happened.append("release")


async def register(has_undo: bool, after_s: float) -> None:
    await step(debit, undo=release if has_undo else None)
    await asyncio.sleep(after_s)
    await step(screen, retry=ONCE)


remote_register = remote_workflow(bank, app="registry")(register)
provided_register = export_workflow(registry)(registry.workflow(register))
local_register = bank.workflow(name="local_register")(register)


@bank.workflow
async def enrol(where: str, has_undo: bool, after_s: float = 0, timeout_s: float | None = None) -> None:
    await step(debit, undo=refund)
    child = local_register if where == "local" else remote_register
    await step(child, has_undo, after_s, pivot=True, timeout_s=timeout_s)


@pytest.mark.parametrize("where", ["local", "remote"])
@virtual
async def test_a_pivot_whose_child_has_timed_out_may_have_had_an_effect(where: str) -> None:
    async with Cluster(bank, registry, nodes=1):
        assert await status_soon(await enrol.start(where, False, after_s=500, timeout_s=30)) == "parked"
    assert happened == []


@pytest.mark.parametrize("where", ["local", "remote"])
@virtual
async def test_a_pivot_whose_child_was_undone_has_had_no_effect(where: str) -> None:
    async with Cluster(bank, registry, nodes=1):
        assert await status_soon(await enrol.start(where, has_undo=True)) == "failed"
    assert happened == ["release", "refund"]


@pytest.mark.parametrize("where", ["local", "remote"])
@virtual
async def test_a_pivot_whose_child_was_cancelled_has_had_no_effect(where: str) -> None:
    async with Cluster(bank, registry, nodes=1) as cluster:
        run = await enrol.start(where, has_undo=False, after_s=500)
        await asyncio.sleep(10)
        with cluster.on(bank if where == "local" else registry):
            child = local_register if where == "local" else provided_register
            (found,) = await child.find()
            await child.handle(found.id).cancel()
        assert await status_soon(run) == "cancelled"
    assert happened == ["refund"]


@pytest.mark.parametrize("where", ["local", "remote"])
@virtual
async def test_a_pivot_whose_child_can_be_retried_parks_its_parent(where: str) -> None:
    async with Cluster(bank, registry, nodes=1) as cluster:
        run = await enrol.start(where, has_undo=False)
        assert await status_soon(run) == "parked"
        happened.append("fixed")
        if where == "remote":  # Only the provider's team can do this.
            with cluster.on(registry):
                await registry.runs(status="failed").retry()
        await run.retry()
        await run.result()
    assert happened == ["fixed"]


# Other callers than runs.

broker = App("broker")
brokers_fees = client(broker, Fees, app="clearing")
orders = Topic(broker, "orders", int)
notes = broker.map("notes", int)


@orders.subscribe(group="billing")
async def bill(order: int) -> None:
    await brokers_fees.charge()
    happened.append(f"billed {order}")


@actor(broker)
class Account(Actor[int]):
    async def charge(self) -> None:
        await notes.put("begun", 1)
        await brokers_fees.charge()


@service(broker)
class Quotes:
    async def with_key(self) -> None:
        await brokers_fees.charge()

    @idempotent(by_nature=True)
    async def by_nature(self) -> None:
        await brokers_fees.charge()

    async def by_actor(self) -> None:
        await accounts.for_key("ada").charge()


accounts = client(broker, Account)
quotes = client(bank, Quotes, app="broker")


@bank.workflow
async def through_broker(method: str) -> None:
    await step(debit, undo=refund)
    await step(getattr(quotes, method))


SLIPS = pytest.mark.parametrize("slip", [{"member": "app:other"}, {"is_empty": True}], ids=str)


@SLIPS
@pytest.mark.parametrize("method", ["with_key", "by_nature", "by_actor"])
@virtual
async def test_a_slip_in_the_middle_of_three_apps_lets_the_run_wait(
    method: str, slip: dict[str, Any]
) -> None:
    provider = clearing_house(**slip)
    async with Cluster(bank, broker, provider, nodes=1) as cluster:
        run = await through_broker.start(method)
        await asyncio.sleep(300)
        assert (await run.status()).blocked_by == "the app 'broker'"
        await deploy(cluster.of(provider), clearing_house(member="app:broker"))
        await run.result()
    assert happened == ["pay"]


@SLIPS
@virtual
async def test_a_slip_lets_a_handler_wait_and_keeps_the_order(slip: dict[str, Any]) -> None:
    provider = clearing_house(**slip)
    async with Cluster(broker, provider, nodes=1) as cluster:
        for order in (1, 2):
            await orders.publish(order, key="ada")
        await asyncio.sleep(300)
        findings = (await doctor(cluster.nodes[0].runtime)).findings
        (waiting,) = (each.summary for each in findings if each.check == "long_wait")
        assert "for the app 'clearing': the subscription billing/orders" in waiting
        await deploy(cluster.of(provider), clearing_house(member="app:broker"))
        await cluster.run_until_idle()
    assert happened == ["pay", "billed 1", "pay", "billed 2"]


# Stored refusals.


@pytest.mark.parametrize("work", [pay_salary, payroll], ids=["task", "workflow"])
@virtual
async def test_a_retry_that_would_only_replay_a_refusal_is_refused(work: Any) -> None:
    async with Cluster(bank, clearing_house(), nodes=1) as cluster:
        run = await work.start()
        assert await status_soon(run) == "failed"
        await run.retry(accept_changes=True)  # The code has not changed, so this fails in the same way.
        assert await status_soon(run) == "failed"
        happened.append("fixed")
        with pytest.raises(Conflict, match="retry with restart"):
            await run.retry()
        shown = await show_run(cluster.nodes[0].runtime, run.path)
        assert [(each.action, each.option) for each in shown.choices] == [("retry", "restart")]
        await run.retry(restart=True)
        await run.result()
    assert happened == ["asked", "fixed", "asked"]
