"""An idempotent call has one effect and one reply, whatever happens to any of its commits."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from safeguards import fails_without
from stores import WrappedStore
from virtual import Fault, FaultyCluster, simulate, virtual

from coterie import App, CoterieError, Transaction, deadline
from coterie._core.ports.store import Commit, Store
from coterie.errors import DeadlineExceeded, Diverged, LeaseLost, Outcome, Unavailable
from coterie.services import Policy, client, idempotency_key, idempotent, service, set_defaults
from coterie.services.block import ServiceBlock
from coterie.services.resilience import Guard
from coterie.services.spec import describe_method

pytestmark = pytest.mark.ci

NEVER_S = 1e6
CRASHES: dict[str, Fault] = {
    "the node dies after it": ("killed", 0),
    "the node dies before it": ("killed", NEVER_S),
    "it arrives after the node has died": ("killed", 2),
    "the node freezes until it is replaced": ("frozen", 5),
}


class Declined(Exception):
    pass


class Bank(FaultyCluster):
    """A node with idempotent methods that nobody retries by a policy. `runs` counts how often they began."""

    def __init__(self, nodes: int = 1) -> None:
        app = App("bank")
        set_defaults(app, policy=Policy(retry=None, timeout_s=30))
        app.error(Declined)
        self.balances = balances = app.map("balances", int)
        self.notes = notes = app.map("notes", str)
        self.runs = runs = list[str]()

        async def add(key: str, amount: int = 1) -> int:
            return await balances.update(key, lambda before: before + amount, default=0)

        @app.transactional
        async def debit(txn: Transaction, customer: str, cents: int) -> int:
            left = await txn.get(balances, customer, 1000) - cents
            txn.put(balances, customer, left)
            return left

        @service(app)
        class Mail:
            @idempotent
            async def send(self, customer: str) -> int:
                return await add(f"mails to {customer}")

        @service(app)
        class Teller:
            @idempotent
            async def charge(self, customer: str, cents: int) -> str:
                """Have one effect of each kind."""
                left = await debit(customer, cents)
                with deadline(60):
                    total = await add("total", cents)
                await Guard(Policy(timeout_s=20)).run(add, "guarded")
                assert await notes.put(customer, f"{left} left") > 0
                mails = await mail.send(customer)
                await balances.delete("pending")
                return f"{left} of 1000, {total}, {mails}, {await asyncio.gather(add('a'), add('b'))}"

            @idempotent
            async def receipt(self, text: str, decline: bool = False) -> str:
                """Have one effect, and another answer at each run."""
                runs.append(text)
                answer = f"{text}, run {len(runs)}"
                await debit(text, 1)
                if decline:
                    raise Declined(answer)
                return answer

            @idempotent
            async def waver(self) -> None:
                runs.append("waver")
                await balances.put(f"run {len(runs)}", 1)
                raise Unavailable("try again")

            @idempotent
            async def linger(self) -> None:
                await asyncio.Event().wait()

        mail, self.teller = client(app, Mail), client(app, Teller)
        super().__init__(app, nodes)

    def at_commit(self, number: int, fault: Callable[[], Fault | None]) -> None:
        """Count the commits from now on, and let `fault` decide about the one with this number."""
        self.writes.clear()
        self.fault = lambda _: fault() if len(self.writes) == number else None

    async def state(self) -> dict[str, Any]:
        return {
            f"{each.name}/{item.key}": item.value
            for each in (self.balances, self.notes)
            async for item in each.scan()
        }


async def answer(call: Awaitable[str]) -> str | CoterieError:
    """Return the reply of a call, which may be a declared error, or else why there is none."""
    try:
        return await call
    except Declined as error:
        return str(error)
    except CoterieError as error:
        return error


# Crashes.

CHARGED = {
    "balances/ada": 900,
    "balances/total": 100,
    "balances/guarded": 1,
    "balances/mails to ada": 1,
    "balances/a": 1,
    "balances/b": 1,
    "notes/ada": "900 left",
}


async def charge_despite(number: int, fault: Fault) -> int:
    """Repeat a call whose commit meets a fault, check its effects, and return the number of commits."""

    async def charge() -> str | CoterieError:
        with idempotency_key("order-7"):
            return await answer(bank.teller.charge("ada", 100))

    async with Bank() as bank, bank.caller(wire=bank.network._wire("caller")):
        bank.at_commit(number, lambda: fault)
        first = asyncio.ensure_future(charge())
        await asyncio.sleep(0.5)
        commits = len(bank.writes)
        if fault[0] == "frozen":
            await bank.add()
        await asyncio.sleep(3)
        with bank.on(bank.nodes[-1]):
            assert await charge() == "900 of 1000, 100, 1, [1, 1]"
        await first
        await asyncio.sleep(3)
        with bank.on(bank.nodes[-1]):
            assert await bank.state() == CHARGED
        assert commits >= number
        return commits


@pytest.mark.nightly
@pytest.mark.parametrize("crash", CRASHES)
def test_there_is_one_effect_whichever_commit_the_node_fails_at(crash: str) -> None:
    commits = simulate(lambda: charge_despite(0, CRASHES[crash]))
    assert commits >= len(CHARGED)
    for number in range(1, commits + 1):
        simulate(lambda number=number: charge_despite(number, CRASHES[crash]))


def test_the_takeover_is_needed() -> None:
    with fails_without("takeover of calls"):
        test_there_is_one_effect_whichever_commit_the_node_fails_at("the node dies after it")


async def replace_a_frozen_node(number: int) -> int:
    """Freeze a node at a commit until the data has changed again, and return the number of commits."""
    async with Bank(2) as bank:
        bank.at_commit(number, lambda: ("frozen", 5))
        with idempotency_key("k"):
            frozen = asyncio.ensure_future(answer(bank.teller.receipt("ada")))
        await asyncio.sleep(2)
        commits = len(bank.writes)
        with bank.on(bank.nodes[1]), idempotency_key("k"):
            await bank.teller.receipt("ada")
            await bank.balances.put("ada", 5)
            await frozen
            assert await bank.state() == {"balances/ada": 5}
        return commits


def test_an_owner_that_was_replaced_changes_nothing_more() -> None:
    for number in range(simulate(lambda: replace_a_frozen_node(0))):
        simulate(lambda number=number: replace_a_frozen_node(number + 1))


@virtual
async def test_a_diverging_retry_reports_both_the_old_and_the_new_effect() -> None:
    async with Bank() as bank:
        with idempotency_key("k"):
            with pytest.raises(Unavailable):
                await bank.teller.waver()
            with pytest.raises(Diverged) as raised:
                await bank.teller.waver()
        assert "balances/run 1" in raised.value.message
        assert "balances/run 2" in raised.value.message
        assert await bank.state() == {"balances/run 1": 1}


# Errors of the Store, on a node that lives on.


def refuse(error: type[CoterieError]) -> Fault:
    raise error("refused", outcome=Outcome.NOT_APPLIED)


def leave(caller: asyncio.Future[Any]) -> Fault:
    asyncio.get_running_loop().call_later(0.001, caller.cancel)
    return "late", 0.5


TROUBLES: dict[str, Callable[[asyncio.Future[Any]], Fault]] = {
    "its answer is lost": lambda _: ("lost", 0),
    "it arrives late": lambda _: ("late", 2),
    "it never arrives": lambda _: ("late", NEVER_S),
    "it is refused": lambda _: refuse(Unavailable),
    "its lease has ended": lambda _: refuse(LeaseLost),
    "the node loses its lease meanwhile": lambda _: ("frozen", 3),
    "the caller leaves, and then it arrives": leave,
}


async def replies_despite(number: int, trouble: str, *, decline: bool) -> int:
    """Repeat a call whose commit has a trouble, compare the replies, and return the number of commits."""

    async def ask(node: int) -> str | CoterieError:
        with bank.on(bank.nodes[node]), idempotency_key("2026/11/21"):
            return await answer(bank.teller.receipt("ada", decline))

    async with Bank(2) as bank:
        with idempotency_key("another"), deadline(600):  # So the node keeps its lease alive.
            busy = asyncio.ensure_future(bank.teller.linger())
        await asyncio.sleep(0.1)
        bank.at_commit(number, lambda: TROUBLES[trouble](first))
        first = asyncio.ensure_future(ask(0))
        await asyncio.sleep(0.1)
        commits, began = len(bank.writes), bool(bank.runs)
        await asyncio.sleep(2.5)
        replies = []
        for node in (1, 0, 1):
            replies.append(await ask(node))
            await asyncio.sleep(1)
        if not first.cancelled():
            if isinstance(ended := first.result(), str):
                replies.append(ended)
            elif not began:
                assert ended.outcome is Outcome.NOT_APPLIED
        assert isinstance(replies[0], str), "the key is not blocked"
        assert len(set(replies)) == 1
        assert await bank.state() == {"balances/ada": 999}
        busy.cancel()
        return commits


@pytest.mark.nightly
@pytest.mark.parametrize("decline", [False, True])
@pytest.mark.parametrize("trouble", TROUBLES)
def test_all_get_one_reply_whatever_happens_to_a_commit(trouble: str, decline: bool) -> None:
    for number in range(simulate(lambda: replies_despite(0, trouble, decline=decline))):
        simulate(lambda number=number: replies_despite(number + 1, trouble, decline=decline))


def test_without_stored_replies_duplicates_do_not_get_one_reply() -> None:
    with fails_without("replies"):
        test_all_get_one_reply_whatever_happens_to_a_commit("it arrives late", decline=False)


@virtual
async def test_a_call_that_has_had_its_effect_never_says_not_applied() -> None:
    async with Bank() as bank:
        with idempotency_key("first"):
            await bank.teller.receipt("first")
        for number in range(1, len(bank.writes) + 1):
            bank.at_commit(number, lambda: refuse(Unavailable))
            with idempotency_key(key := f"order-{number}"):
                ended = await answer(bank.teller.receipt(key))
            if isinstance(ended, CoterieError) and await bank.balances.get(key) is not None:
                assert ended.outcome is Outcome.UNKNOWN


# Costs.


class Noted(WrappedStore):
    """Notes the commits of a node, and the keys and prefixes that it asks for."""

    def __init__(self, inner: Store) -> None:
        super().__init__(inner)
        self.commits: list[Commit] = []
        self.asked: set[str] = set()

    def commit(self, commit: Commit) -> Any:
        self.commits.append(commit)
        return self.inner.commit(commit)

    def get(self, key: str) -> Any:
        self.asked.add(key)
        return self.inner.get(key)

    def scan(self, prefix: str, **options: Any) -> Any:
        self.asked.add(prefix)
        return self.inner.scan(prefix, **options)

    def watch(self, prefix: str) -> Any:
        self.asked.add(prefix)
        return self.inner.watch(prefix)


class NotedBank(Bank):
    def _store_of(self, name: str, store: Store) -> Any:
        self.noted = Noted(super()._store_of(name, store))
        return self.noted


@virtual
async def test_a_call_waits_for_the_disk_only_for_its_transaction_and_its_reply() -> None:
    async with NotedBank() as bank:
        bank.noted.commits.clear()
        with idempotency_key("order-8"):
            await bank.teller.receipt("ada")
        assert sum(not commit.relaxed for commit in bank.noted.commits) == 2


@virtual
async def test_a_duplicate_does_not_read_the_replies_of_keys_with_the_same_prefix() -> None:
    async with NotedBank() as bank:
        for key, text in (("1", "mine"), ("12", "foreign"), ("1/2", "foreign")):
            with idempotency_key(key):
                await bank.teller.receipt(text)
        bank.noted.asked.clear()
        with idempotency_key("1"):
            assert await bank.teller.receipt("mine") == "mine, run 1"
        read = [
            entry.value for prefix in bank.noted.asked for entry in (await bank.store.scan(prefix)).entries
        ]
        assert any(b"mine" in value for value in read)
        assert not any(b"foreign" in value for value in read)


@pytest.mark.nightly
@virtual
async def test_pending_keys_are_bounded_while_the_store_does_not_respond() -> None:
    async def call(number: int) -> None:
        with idempotency_key(f"order-{number}"), pytest.raises(Unavailable) as raised:
            await bank.teller.receipt("ada")
        assert raised.value.outcome is Outcome.NOT_APPLIED

    async with NotedBank() as bank:
        bank.fault = lambda _: ("late", NEVER_S)
        bank.noted.asked.clear()
        for number in range(1200):
            await call(number)
        await asyncio.sleep(1)
        assert len(bank.noted.asked) <= 1000, "so many keys the node may come back to"


@virtual
async def test_a_node_whose_calls_have_ended_renews_no_more_than_an_idle_one() -> None:
    async def requests() -> int:
        bank.calls.clear()
        await asyncio.sleep(20)
        return bank.calls.total()

    async with Bank() as bank:
        idle = await requests()
        for call in (bank.teller.receipt("a"), bank.teller.receipt("b", True), bank.teller.waver()):
            with suppress(Declined, Unavailable), idempotency_key(str(len(bank.runs))):
                await call
        await asyncio.sleep(5)
        assert await requests() <= 1.1 * idle


@virtual
async def test_a_call_that_runs_out_of_time_says_so_and_keeps_no_reply() -> None:
    """The method runs in a task of its own, whose timer may fire before that of the caller."""

    async def slow(_self: object) -> bytes:
        return await asyncio.sleep(2, b"done")

    async with Bank() as bank:
        replies = bank.nodes[0].runtime.block(ServiceBlock).replies
        method = describe_method("Teller", "slow", slow, {})
        with deadline(1), pytest.raises(DeadlineExceeded, match="while it ran"):
            await replies.run(method, "key", (), slow)
        assert await replies.run(method, "key", (), slow) == b"done"
