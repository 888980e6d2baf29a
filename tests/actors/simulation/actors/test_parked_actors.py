"""What an actor gives up is parked, and a person resumes, restarts or ends it. All times are virtual."""

import asyncio
from typing import Any

import pytest
from actor_kit import ActorCluster, outcomes, virtual
from payload_codecs import Encrypting
from virtual import Fault, deploy, until

from coterie import App, Retry, StrongMap
from coterie._core.ports.context import current
from coterie._ops.doctor.doctor import doctor
from coterie.actors import Actor, actor, admin
from coterie.errors import Cancelled, Conflict, Outcome, Parked, Unavailable
from coterie.events import Topic
from coterie.events.ops.admin import replay_dead_letters
from coterie.services import client, idempotency_key

pytestmark = pytest.mark.ci

MONTH_S = 30 * 86400
UNFINISHED = "unfinished-message"


class Till(ActorCluster):
    """`charge` writes to a map unless it is `idle`, raises `error` if there is one, and changes the state.

    Before all that, it raises each of `early_errors` once.
    """

    def __init__(self, codec: Any = None, **options: Any) -> None:
        app = App("till", payload_codec=codec)
        self.charged = charged = app.map("charged", int)
        self.orders = Topic(app, "orders", int, partitions=1)
        self.error: BaseException | None = None
        self.handler_fails = False
        self.early_errors = list[Exception]()
        self.suffix = ""
        self.runs = list[str]()
        self.replies = list[str]()
        self.dying = asyncio.Queue[str]()
        till = self

        @actor(app, **{"recovery_attempts": 3} | options)
        class Card(Actor[int]):
            async def charge(self, idle: bool = False, writes: int = 1) -> str:
                till.runs.append(self.key)
                if till.early_errors:
                    raise till.early_errors.pop()
                for _ in range(0 if idle else writes):
                    await charged.update(self.key + till.suffix, lambda count: count + 1, default=0)
                if self.key == "deadly":
                    till.dying.put_nowait(current().node)
                    await asyncio.Event().wait()
                if till.error is not None:
                    raise till.error
                await asyncio.sleep(0.3)
                self.state += 1
                return f"receipt {self.state}"

            async def later(self, idle: bool = False, every_s: float | None = None) -> None:
                self.remind(self.charge, idle, after_s=1, every_s=every_s)

            async def total(self) -> int:
                return self.state

        @self.orders.subscribe(group="g", retry=Retry(attempts=1))
        async def order(_number: int) -> None:
            self.replies.append(await self.card("ann").charge())
            await charged.put("order", 1)
            assert not self.handler_fails

        self.card = client(app, Card).for_key
        self.ann = self.card("ann")
        super().__init__(app)

    async def findings(self) -> dict[str, str]:
        return {each.check: each.command for each in (await doctor(self.nodes[0].runtime)).findings}

    async def resume(self, name: str, *, restart: bool = False) -> None:
        self.error = None
        await admin.resume_reminder(self.nodes[0].runtime, "Card", "ann", name, restart=restart)
        await asyncio.sleep(2)

    async def journals(self) -> list[str]:
        return [key for key in await self.keys() if "/step/" in key or "/done/" in key]

    async def pause_for_a_month(self) -> None:
        await self.stop(0)
        await asyncio.sleep(MONTH_S)
        await deploy(self, self.app)
        await asyncio.sleep(2)


@pytest.mark.parametrize("error", [ValueError("no"), SystemExit(1), asyncio.CancelledError()], ids=repr)
@pytest.mark.parametrize("idle", [False, True])
@virtual
async def test_a_failing_reminder_is_parked_and_continues_where_it_was(idle: bool, error: Any) -> None:
    async with Till() as c:
        c.error, name = error, "charge" if idle else UNFINISHED
        await c.ann.later(idle)
        await asyncio.sleep(20)
        assert len(c.runs) == 3
        command = f"coterie actors resume-reminder TARGET Card ann {name}"
        assert (await c.findings())["actor_parked"] == command
        [answer] = await outcomes(c.ann.total())
        assert answer == 0 if idle else command in answer.hint and answer.outcome is Outcome.NOT_APPLIED
        await c.resume(name)
        assert (await c.ann.total(), await c.charged.get("ann")) == (1, None if idle else 1)
        assert not {"actor_parked", "reminders_failing"} & set(await c.findings())
        assert not await c.journals()


@pytest.mark.parametrize(("action", "expected"), [("resume", (1, 1)), ("restart", (1, 2)), ("end", (0, 1))])
@virtual
async def test_a_message_is_parked_for_a_month(action: str, expected: tuple[int, int]) -> None:
    async with Till() as c:
        c.error = SystemExit(1)
        with idempotency_key("k"), pytest.raises(Parked) as raised:
            await c.ann.charge()
        assert (raised.value.outcome, len(c.runs)) == (Outcome.UNKNOWN, 3)
        await c.pause_for_a_month()
        if action == "end":
            await admin.cancel_reminder(c.nodes[0].runtime, "Card", "ann", UNFINISHED)
        else:
            await c.resume(UNFINISHED, restart=action == "restart")
        with idempotency_key("k"):
            [answer] = await outcomes(c.ann.charge())
        assert isinstance(answer, Cancelled) if action == "end" else answer == "receipt 1"
        assert (await c.ann.total(), await c.charged.get("ann")) == expected
        assert not await c.journals()


@pytest.mark.parametrize("every_s", [None, 100])
@virtual
async def test_cancelling_the_unfinished_message_of_a_reminder_ends_only_that_occurrence(
    every_s: float | None,
) -> None:
    async with Till() as c:
        c.error = ValueError("no")
        await c.ann.later(every_s=every_s)
        await asyncio.sleep(20)
        c.error = None
        await admin.cancel_reminder(c.nodes[0].runtime, "Card", "ann", UNFINISHED)
        await asyncio.sleep(70)
        assert len(c.runs) == 3
        await asyncio.sleep(20)
        assert await c.app.declared(StrongMap)["Card"].get("ann") == (1 if every_s else None)


@pytest.mark.nightly
@virtual
async def test_a_parked_message_and_its_parked_caller_charge_once() -> None:
    async with Till() as c:
        c.error = SystemExit(1)
        await c.orders.publish(1)
        await asyncio.sleep(10)
        await c.resume(UNFINISHED)
        await c.pause_for_a_month()
        assert await replay_dead_letters(c.nodes[0].runtime, "orders", all_=True) == 1
        await asyncio.sleep(5)
        assert (c.replies, await c.charged.get("ann"), await c.journals()) == (["receipt 1"], 1, [])
        await asyncio.sleep(600)
        letters = await c.log.bounds("till.orders-dead", 0)
        assert letters.first == letters.next == 1, "retention has waited only while the letter was open"


@virtual
async def test_the_reply_of_an_encrypted_actor_cannot_be_read_in_the_journal_of_its_caller() -> None:
    async with Till(codec=Encrypting()) as c:
        c.handler_fails = True
        await c.orders.publish(1)
        await asyncio.sleep(5)
        assert await c.journals()
        assert not [each.key for each in await c.entries() if b"receipt" in each.value]
        await replay_dead_letters(c.nodes[0].runtime, "orders", all_=True)
        await asyncio.sleep(5)
        assert c.replies == ["receipt 1"] * 2


@pytest.mark.nightly
@pytest.mark.parametrize("idle", [False, True])
@virtual
async def test_a_reminder_that_kills_its_node_is_parked_and_its_neighbours_are_not(idle: bool) -> None:
    async with Till() as c:
        await outcomes(*(c.card(key).later(idle) for key in ("ann", "deadly", "bob")))
        for _ in range(5):
            await c.replace(await c.dying.get())
        await asyncio.sleep(20)
        parked = [each.key for each in await admin.reminders(c.nodes[0].runtime) if each.parked]
        assert (parked, c.runs.count("deadly")) == (["deadly"], 5)
        assert await outcomes(c.ann.total(), c.card("bob").total()) == [1, 1]
        assert [each.value async for each in c.charged.scan()] == ([] if idle else [1, 1, 1])


@virtual
async def test_the_doctor_reports_a_reminder_that_waits_after_an_effect() -> None:
    async with Till() as c:
        c.error = Unavailable("not yet")
        await c.ann.later()
        await asyncio.sleep(10)
        assert "long_wait" not in await c.findings()
        await asyncio.sleep(70)
        assert "long_wait" in await c.findings()
        with pytest.raises(Conflict, match="not parked"):
            await c.resume(UNFINISHED)
        await until(lambda: c.app.declared(StrongMap)["Card"].get("ann"), 10)


@pytest.mark.parametrize("fault", [("slow", 0), ("killed", 0), ("lost", 0)])
@pytest.mark.parametrize("commit", [1, 2])
@virtual
async def test_a_long_journal_is_deleted(fault: Fault, commit: int) -> None:
    """The fault meets the last commit of the message, or the next one that deletes pages."""
    async with Till() as c:
        long = list[str]()

        def at_the_end(write: str) -> Fault | None:
            if "/reply/" in write or (long and "/step/" in write):
                long.append(write)
                return fault if len(long) == commit else None
            return None

        c.fault = at_the_end
        async with c.caller():
            await outcomes(c.ann.charge(writes=260))
        await asyncio.sleep(10)
        assert (await c.charged.get("ann"), await c.app.declared(StrongMap)["Card"].get("ann")) == (260, 1)
        assert not [key for key in await c.keys() if "/step/" in key or "/reminder/" in key]


@pytest.mark.parametrize("errors", [1, 9])
@virtual
async def test_an_error_before_the_replay_has_ended_is_a_failed_attempt(errors: int) -> None:
    async with Till() as c:
        c.error = Unavailable("not yet")
        charging = asyncio.ensure_future(outcomes(c.ann.charge()))
        await until(lambda: c.charged.get("ann"))
        c.error, c.early_errors[:] = None, [ConnectionError("its data")] * errors
        [answer] = await charging
        assert answer == "receipt 1" if errors == 1 else isinstance(answer, Parked)
        shown = [each.error for each in await admin.reminders(c.nodes[0].runtime)]
        assert (shown, await c.charged.get("ann")) == ([] if errors == 1 else ["ConnectionError"], 1)


@virtual
async def test_the_doctor_says_how_a_message_has_diverged() -> None:
    async with Till() as c:
        c.error = Unavailable("not yet")
        await c.ann.later()
        await until(lambda: c.charged.get("ann"))
        c.suffix = "-private"
        await asyncio.sleep(10)
        findings = (await doctor(c.nodes[0].runtime)).findings
        [summary] = [each.summary for each in findings if each.check == "actor_parked"]
        assert "performs 'update charged/ann-private'" in summary
        assert "remember(key, function)" in summary
        [refusal] = await outcomes(c.ann.total())
        assert "private" not in str(refusal), "the caller may be somebody else"


@virtual
async def test_the_wait_before_an_attempt_does_not_turn_its_outage_into_a_failure() -> None:
    async with Till(recovery_attempts=1, reminder_timeout_s=1) as c:
        c.error = Unavailable("not yet")
        c.fault = lambda write: ("slow", 2) if write.endswith("/tries") else None
        await c.ann.later()
        await asyncio.sleep(20)
        c.error = None
        await until(lambda: c.app.declared(StrongMap)["Card"].get("ann"), 20)
