"""Rules on each kind of declaration, on real nodes; and mutants that ignore them."""

from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Any

import msgspec
import pytest
from safeguards import fails_without

from coterie import App, Authorizer, Node, NodeConfig, Principal, Transaction, acting_as, principal, step
from coterie._core.node import connect
from coterie._ops.cli.main import main
from coterie.access import ANYONE, MEMBERS, Role, allow, grant, restrict
from coterie.errors import (
    CoterieError,
    InvalidConfiguration,
    KeyReused,
    NotFound,
    NotRunning,
    Outcome,
    PermissionDenied,
)
from coterie.events import Topic
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Cluster

app = App("bank")
CLERK = grant(app, Role("clerk", "books:use"), to=["user:*@bank.example"])
BOSS = grant(app, Role("boss", CLERK), to=["group:board"])
ADA, BOB = Principal("user", "ada@bank.example"), Principal("user", "bob@bank.example")
EVE, CHIEF = Principal("user", "eve@bank.example.evil"), Principal("user", "chief", groups=("board",))
hidden = restrict(app, app.map("hidden", int), read="books:use")
fixed = restrict(app, app.map("fixed", int), write="books:use")
own = restrict(app, app.map("own", int), read=allow(ANYONE, when=lambda q: q.key == q.who.name))
news = Topic(app, "news", int, partitions=1, publish=CLERK, subscribe=CLERK)


class Base:
    @allow(BOSS)
    async def close(self) -> None: ...


@service(app, allow=CLERK)
class Bank(Base):
    async def close(self) -> None: ...

    @idempotent
    async def who(self) -> str:
        return await bank.inner()

    @allow(MEMBERS)
    async def inner(self) -> str:
        return principal().name

    async def count(self) -> AsyncIterator[int]:
        yield 1

    @allow(ANYONE, when=lambda q: 100 / q.arguments["amount"] >= 1)
    async def pay(self, amount: int) -> None: ...


bank = client(app, Bank)


async def ask() -> str:
    return await bank.who()


@restrict(app, start=CLERK, manage=BOSS)
@app.workflow
async def report() -> str:
    return await step(ask)


@app.workflow
async def misplaced() -> str:
    return principal().kind


@app.transactional
async def within(txn: Transaction, method: str, *arguments: Any) -> None:
    if reading := getattr(txn, method)(*arguments):
        await reading


@app.transactional
async def publish_within(txn: Transaction) -> None:
    txn.add(news.event(1))


async def first(items: Any) -> None:
    await anext(items)
    await items.aclose()


OPERATIONS = [
    bank.who,
    lambda: first(bank.count()),
    lambda: hidden.get("k"),
    lambda: hidden.get_item("k"),
    lambda: hidden.update("k", abs, default=1),
    lambda: first(hidden.scan()),
    lambda: first(hidden.watch()),
    lambda: fixed.put("k", 1),
    lambda: fixed.update("k", abs, default=1),
    lambda: fixed.delete("k"),
    lambda: within("get", hidden, "k"),
    lambda: within("scan", hidden),
    lambda: within("put", fixed, "k", 1),
    lambda: within("delete", fixed, "k"),
    publish_within,
    lambda: news.publish(1),
    lambda: news.publish_many([1]),
    lambda: first(news.read(start="earliest")),
    lambda: news.dead_letters.publish(1),
    lambda: first(news.dead_letters.read(start="earliest")),
    report,
]


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster(app, nodes=1, lease_s=30) as running:
        yield running


async def test_every_operation_obeys_its_rule(cluster: Cluster) -> None:
    for operation in OPERATIONS:
        with acting_as(EVE), pytest.raises(PermissionDenied, match=r"user:eve.* may not"):
            await operation()
        for who in (ADA, CHIEF, None):
            with acting_as(who):
                await operation()
        with acting_as(Principal("user", CHIEF.name)), pytest.raises(PermissionDenied):  # Without the group.
            await operation()


async def test_the_principal_travels_and_has_its_own_idempotency_keys(cluster: Cluster) -> None:
    ports = msgspec.structs.replace(cluster.nodes[0].runtime.ports, wire=cluster.network._wire("caller"))
    async with connect(app, ports=ports):
        for who in (ADA, BOB):
            with acting_as(who), idempotency_key("same"):
                assert await bank.who() == who.name
        with acting_as(EVE), idempotency_key("same"), pytest.raises(PermissionDenied) as denied:
            await bank.who()
        assert denied.value.outcome is Outcome.NOT_APPLIED


async def test_conditions_and_overridden_methods(cluster: Cluster) -> None:
    with acting_as(ADA):
        await bank.pay(100)
        await own.get(ADA.name)
        with pytest.raises(PermissionDenied):
            await bank.pay(101)
        with pytest.raises(PermissionDenied):
            await bank.pay(0)  # The condition raises.
        with pytest.raises(PermissionDenied):
            await first(own.scan(ADA.name))  # The prefix also covers longer names.
        with pytest.raises(PermissionDenied):
            await bank.close()


async def test_a_run_belongs_to_who_started_it(cluster: Cluster) -> None:
    ada = Principal("user", ADA.name)
    with acting_as(ada):
        assert await report.options(id="r").run() == await report.options(id="r").run() == ADA.name
        debounced = await report.options(id="d", debounce_s=600).start()
    handle = report.handle("r")
    for other in (Principal("user", BOB.name), Principal("service", ADA.name, roles=("clerk",))):
        with acting_as(other):
            assert (await report.options(id="d", debounce_s=600).start()).id != debounced.id
            with pytest.raises(KeyReused):
                await report.options(id="r").start()
            for use in (handle.result, handle.cancel, handle.terminate, handle.retry):
                with pytest.raises(NotFound):
                    await use()
    with acting_as(Principal("user", "chief", ("board",))):
        assert await handle.result() == ADA.name


async def test_no_caller_is_mistaken_for_the_app() -> None:
    with pytest.raises(NotRunning), acting_as(EVE):
        await Cluster(app, nodes=1).__aenter__()
    async with Cluster(app, nodes=1, lease_s=30):
        with acting_as(EVE), pytest.raises(CoterieError, match="step"):
            await misplaced()


def test_anonymous_callers_are_denied_by_default() -> None:
    assert not app.authorizer.admit(CHIEF, "call", "Bank.close")
    for target in ("Bank.inner", "Other.method", "Bank.close"):
        assert app.authorizer.admit(
            Principal("service", ADA.name, roles=("members", "clerk")), "call", target
        )


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda app: restrict(app, app.map("m", int), read="book:use"), "did you mean 'books:use'"),
        (lambda app: restrict(app, app.map("m", int), read="clerk"), "has a colon"),
        (lambda app: grant(app, Role("clerk")), "two roles"),
        (lambda app: grant(app, BOSS, to=["*"]), "cannot match any principal"),
        (lambda app: grant(app, MEMBERS, to=["user:*"]), "cannot be granted"),
        (lambda app: allow(BOSS)(report), "directly above"),
        (lambda app: allow(CLERK)(Base.close), "one @allow"),
        (lambda app: allow(CLERK)(ask), "cannot decorate"),
        (lambda app: allow(CLERK)(lambda: None), "cannot decorate"),
        (lambda app: allow(CLERK)(Base), "a class takes allow="),
        (lambda app: restrict(app, start=CLERK)(ask), "is not a map, a task or a workflow"),
        (lambda app: restrict(app, "hidden", read=CLERK), "is not a map, a task or a workflow"),
        (lambda app: restrict(app, Topic(app, "t", int), read=CLERK), "is not a map, a task or a workflow"),
        (lambda app: app.map("hidden", int) and restrict(app, hidden, read=CLERK), "of the app 'other'"),
        (lambda app: restrict(app, app.map("m", int), start=CLERK), "has no rule start="),
        (lambda app: restrict(app, app.task(ask), read=CLERK), "has no rule read="),
        (lambda app: restrict(app, restrict(app, app.map("m", int), read=CLERK), read=BOSS), "two rules"),
        (lambda app: app.task(Base().close), "no effect"),
    ],
)
async def test_a_wrong_rule_is_never_ignored(declare: Any, message: str) -> None:
    other = App("other")
    grant(other, CLERK)

    async def declare_and_start() -> None:
        declare(other)
        await Node(other, NodeConfig(engine="memory:", http="off")).start()

    with pytest.raises(InvalidConfiguration, match=message):
        await declare_and_start()


class Generous(Authorizer):
    def admit(self, who: Principal, action: str, target: str) -> str:
        return ""


@pytest.mark.parametrize(
    "declare",
    [lambda app: restrict(app, app.map("m", int), read=ANYONE), lambda app: grant(app, CLERK)],
    ids=["rule", "grant"],
)
async def test_rules_and_a_custom_authorizer_are_refused_in_either_order(declare: Any) -> None:
    before, after = App("before"), App("after")
    before.authorizer = Generous()
    with pytest.raises(InvalidConfiguration, match="also an authorizer of its own"):
        declare(before)
    declare(after)
    after.authorizer = Generous()
    with pytest.raises(InvalidConfiguration, match="also an authorizer of its own"):
        await Node(after, NodeConfig(engine="memory:", http="off")).start()


async def test_a_rule_is_refused_once_a_node_runs() -> None:
    other = App("other")
    counts = other.map("counts", int)
    async with Cluster(other, nodes=1, lease_s=30):
        with pytest.raises(InvalidConfiguration, match="already running"):
            restrict(other, counts, read=CLERK)


@pytest.mark.parametrize(
    ("asked", "code", "said"),
    [
        ("user:x Bank.who --group board", 0, "has the role boss, granted to group:board"),
        ("service:x write fixed --role clerk", 0, "from its credential"),
        ("user:ada@bank.example Bank.close", 1, "roles that would allow it: boss"),
        ("user:x Bank.who", 1, "test_permissions.py:"),
        ("anonymous", 0, "conditionally"),
        ("user:x Bank.clos", 2, "did you mean 'call Bank.close'"),
        ("ada Bank.who", 2, "user:NAME"),
    ],
)
def test_coterie_can_says_why(asked: str, code: int, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=str(code)) if code else nullcontext():
        main(["security", "can", __name__, *asked.split()])
    assert said in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("test", "safeguard"),
    [
        (test_the_principal_travels_and_has_its_own_idempotency_keys, "principal of nested calls"),
        (test_a_run_belongs_to_who_started_it, "access to runs"),
        (test_conditions_and_overridden_methods, "broken conditions deny"),
    ],
)
async def test_a_broken_safeguard_is_noticed(test: Any, safeguard: str) -> None:
    with fails_without(safeguard):
        async with Cluster(app, nodes=1, lease_s=30) as cluster:
            await test(cluster)


def test_a_rule_that_would_protect_nothing_is_refused() -> None:
    shop: Any = App("shop")
    stock = shop.map("stock", int)
    with pytest.raises(InvalidConfiguration, match="must be the app"):
        restrict(stock, write=MEMBERS)
    with pytest.raises(InvalidConfiguration, match="at least one map"):
        restrict(shop, write=MEMBERS)


async def test_an_authorizer_that_would_not_be_enforced_is_refused() -> None:
    shop = App("shop")
    async with Cluster(shop, nodes=1):
        with pytest.raises(InvalidConfiguration, match="already running"):
            shop.authorizer = Authorizer()
