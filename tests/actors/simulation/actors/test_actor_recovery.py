"""A message that has had an outside effect is finished before any other, even without its caller."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from actor_kit import ActorCluster, Refused, outcomes, virtual
from virtual import Fault

from coterie import App, CoterieError, Principal, StrongMap, acting_as, actors, deadline, step
from coterie._core.effects import execution
from coterie._core.ports.context import current
from coterie.actors import Actor, admin
from coterie.errors import Outcome, Unavailable
from coterie.events import Topic
from coterie.services import client, idempotency_key, idempotent, service

pytestmark = pytest.mark.ci

ROUTES = ["actor", "map", "topic", "service", "workflow"]


class Bank(ActorCluster):
    """`pay` moves an account's whole balance by one of `ROUTES`. Then it waits a second, or fails."""

    def __init__(self, nodes: int = 2, **options: Any) -> None:  # noqa: C901
        app = App("bank")
        app.error(Refused)
        paid, payments = app.map("paid", int), Topic(app, "payments", int, partitions=1)
        self.errors = errors = list[Exception]()
        self.hooks = hooks = list[Any]()
        self.payers = payers = list[Principal | None]()

        async def book(amount: int) -> None:
            await paid.update("sum", lambda n: n + amount, default=0)

        payments.subscribe(group="booking")(book)

        @app.workflow
        async def booking(amount: int) -> None:
            await step(book, amount, key="only")

        @service(app)
        class Books:
            @idempotent
            async def book(self, amount: int) -> None:
                await book(amount)

        routes = {
            "map": book,
            "topic": payments.publish,
            "workflow": booking.start,
            "service": client(app, Books).book,
        }

        @actors.actor(app, **options)
        class Account(Actor[int]):
            async def on_activate(self) -> None:
                for hook in hooks:
                    hook(self)

            async def pay_through(self, agent: str, slow: bool) -> None:
                self.state -= 1
                await (account(agent).forward() if slow else account(agent).deposit(1))
                await asyncio.sleep(1)

            async def forward(self) -> None:
                await book(1)
                await asyncio.sleep(1)

            async def pay_first(self) -> None:
                if not await paid.get("sum"):
                    await self.pay("map")

            async def deposit(self, amount: int) -> None:
                self.state += amount

            async def pay(self, route: str, to: str = "payee", pause_s: float = 0) -> None:
                payers.append(current().principal)
                await asyncio.sleep(pause_s)
                amount, self.state = self.state, 0
                await routes.get(route, account(to).deposit)(amount)
                if errors:
                    raise errors.pop()
                await asyncio.sleep(1)

            async def pay_later(self, route: str) -> None:
                self.remind(self.pay, route, after_s=0)

            async def share(self, keys: list[str]) -> None:
                while keys:  # It changes its argument.
                    await account(keys.pop()).deposit(1)
                    self.state -= 1
                if errors:
                    raise errors.pop()

        self.account = account = client(app, Account).for_key
        super().__init__(app, nodes)

    async def __aenter__(self) -> Any:
        await super().__aenter__()
        self.ann = self.account(await self.key_on(-1))
        await self.ann.deposit(5)
        return self

    async def settled(self) -> tuple[int, int]:
        """Return the balance of `ann` and all the money there is, without waking an actor."""
        await asyncio.sleep(8)
        assert not await admin.reminders(self.nodes[0].runtime)
        total = sum(
            [
                each.value
                for name in ("Account", "paid")
                async for each in self.app.declared(StrongMap)[name].scan()
            ]
        )
        return await self.app.declared(StrongMap)["Account"].get(self.ann.key), total

    async def crash_during(self, method: Any, *args: Any) -> None:
        """Kill the node of `ann` after the effect. The caller does not try again."""
        calling = asyncio.ensure_future(method(*args))
        await asyncio.sleep(0.5)
        self.frozen[self.nodes[-1].name] = asyncio.get_running_loop().time() + 0.1
        calling.cancel()
        await self.kill(len(self.nodes) - 1)


@pytest.mark.parametrize("route", ROUTES)
@virtual
async def test_a_message_outlives_its_node_and_its_caller(route: str) -> None:
    async with Bank() as c:
        with acting_as(user := Principal("user", "ann")):
            await c.crash_during(c.ann.pay, route)
        assert await c.settled() == (0, 5)
        assert c.payers == [user, user]


@pytest.mark.parametrize("method", ["pay", "pay_later"])
@virtual
async def test_no_message_overtakes_an_interrupted_message(method: str) -> None:
    async with Bank() as c:
        await c.crash_during(getattr(c.ann, method), "map")
        await c.ann.deposit(2)
        assert await c.settled() == (2, 7)


@pytest.mark.parametrize("cancels", [False, True])
@virtual
async def test_a_reminder_is_finished_even_if_on_activate_changes_it(cancels: bool) -> None:
    async with Bank() as c:
        c.hooks.append(lambda a: a.cancel_reminder(a.pay) if cancels else a.remind(a.pay, "map", after_s=3))
        await c.crash_during(c.ann.pay_later, "map")
        assert (await c.settled(), len(c.payers)) == ((0, 5), 2 if cancels else 3)


@pytest.mark.parametrize("slow", [False, True])
@virtual
async def test_a_call_that_took_effect_does_not_fail_with_its_actors_activation(slow: bool) -> None:
    def connect(actor: Any) -> None:
        if actor.key == "agent":
            raise ConnectionRefusedError

    async with Bank(1) as c:
        await c.crash_during(c.ann.pay_through, "agent", slow)
        c.hooks.append(connect)
        await c.add()
        await asyncio.sleep(5)
        c.hooks.clear()
        assert await c.settled() == (4, 5)


@virtual
async def test_a_reminder_waits_out_an_outage_and_keeps_its_actor() -> None:
    async with Bank(recovery_attempts=3) as c:
        c.errors += [Unavailable("down") for _ in range(999)]
        await c.ann.pay_later("map")
        await asyncio.sleep(20)
        with pytest.raises(CoterieError), deadline(5):
            await c.ann.deposit(1)
        c.errors.clear()
        assert await c.settled() == (0, 5)


@virtual
async def test_a_message_that_reads_what_it_then_writes_takes_the_same_path_again() -> None:
    async with Bank() as c:
        await c.crash_during(c.ann.pay_first)
        assert await c.settled() == (0, 5)


@virtual
async def impatient_caller(number: int, fault: Fault) -> int:
    """Let the commit with this number meet a fault, count the money, and return the number of commits."""
    async with Bank() as c:
        c.writes.clear()
        c.fault = lambda _: fault if len(c.writes) == number else None
        with suppress(CoterieError), deadline(0.04):
            await c.ann.pay("map")
        assert (await c.settled())[1] == 5
        assert len(c.writes) >= number
        return len(c.writes)


@pytest.mark.nightly
@pytest.mark.parametrize("fault", [("killed", 0), ("killed", 2), ("lost", 0), ("late", 0.5), ("frozen", 3)])
def test_a_message_whose_deadline_passes_survives_a_fault_at_every_commit(fault: Fault) -> None:
    for number in range(impatient_caller(0, fault)):
        impatient_caller(number + 1, fault)


@virtual
async def test_an_interrupted_message_is_finished_after_an_outage_of_any_length() -> None:
    async with Bank(1) as c:
        await c.crash_during(c.ann.pay, "actor")
        await asyncio.sleep(30 * 86400)
        await c.add()
        assert await c.settled() == (0, 5)


@virtual
async def test_a_duplicate_gets_the_reply_of_the_finished_message() -> None:
    async with Bank() as c:
        c.errors.append(Unavailable("down"))
        with idempotency_key("k"):
            assert await outcomes(c.ann.share(["x", "y"])) == [None]
        assert await c.settled() == (3, 5)


@virtual
async def test_an_application_error_finishes_the_message() -> None:
    async with Bank() as c:
        c.errors.append(Refused())
        with pytest.raises(Refused):
            await c.ann.pay("map")
        assert (await c.settled(), len(c.payers)) == ((5, 10), 1)


@virtual
async def test_a_message_that_meets_outages_is_reported_and_can_be_ended() -> None:
    async with Bank(recovery_attempts=5) as c:
        c.errors += [Unavailable("down", outcome=Outcome.NOT_APPLIED) for _ in range(99)]
        with deadline(1):
            [error] = await outcomes(c.ann.pay("map"))
        assert error.outcome is Outcome.UNKNOWN
        await asyncio.sleep(1)
        [failing] = await admin.reminders(c.nodes[0].runtime, failing=True)
        await admin.cancel_reminder(c.nodes[0].runtime, "Account", c.ann.key, failing.name)
        assert await c.settled() == (5, 10)
        await c.ann.deposit(1)


@virtual
async def test_a_call_that_took_effect_is_not_refused_as_a_deadlock() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(execution, "_UNSTORED_S", 60.0)  # It is interrupted before it stores the reply.
        await repeat_a_call_in_a_cycle()


async def repeat_a_call_in_a_cycle() -> None:
    async with Bank() as c:
        for n in range(2):  # The names decide which call of a cycle is refused.
            bob = c.account("az"[n])
            with deadline(0.9):
                paying = asyncio.ensure_future(c.ann.pay("actor", bob.key))
            await asyncio.sleep(0.5)
            await outcomes(paying, bob.pay("actor", c.ann.key, 0.5))
            assert (await c.settled())[1] == 5
            await bob.pay("actor", c.ann.key)
