"""Turns, limits, hooks, cycles, timers and reminders, in virtual time."""

import asyncio
from typing import Any

import pydantic
import pytest
from actor_kit import ActorCluster, Notes, Pads, Refused, outcomes, virtual
from payload_codecs import Encrypting
from virtual import simulate

from coterie import App, Principal, acting_as, deadline
from coterie._ops.admin.maps import delete_entry, put_entry
from coterie._ops.doctor.doctor import doctor
from coterie.access import Role, grant
from coterie.actors import Actor, actor, admin, group_commit
from coterie.actors.records import partition_of
from coterie.errors import (
    CallCycle,
    DeadlineExceeded,
    InvalidArgument,
    InvalidConfiguration,
    KeyReused,
    Outcome,
    Overloaded,
    PermissionDenied,
    RemoteError,
    TooLarge,
)
from coterie.services import client, idempotency_key
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@virtual
async def test_actor_messages_run_serially_and_reads_cost_no_store_request() -> None:
    async with Pads(2) as c:
        for key in (await c.key_on(0), await c.key_on(1)):
            await asyncio.gather(*(c.pad(key).slow(item, 0.1) for item in "abc"))
            assert await c.saved.get(key) == Notes(["a", "b", "c"])
            await c.pad(key).read()  # Four times a second, a node makes sure that it is still a member.
            before = len(c.writes), c.calls["get"]
            for _ in range(20):
                assert await c.pad(key).read() == ["a", "b", "c"]
            assert (len(c.writes), c.calls["get"]) == before


@virtual
async def test_a_burst_shares_commits_and_each_message_gets_its_own_reply() -> None:
    async with Pads() as c:
        replies = await outcomes(*(c.pad("a").add(str(n), refuse=n == 7) for n in range(200)))
        assert isinstance(replies.pop(7), Refused)
        assert list(map(len, replies)) == list(range(1, 200))
        assert len(c.writes) < 10


@virtual
async def test_a_method_with_group_commit_may_read_maps_but_passes_nothing_on() -> None:
    app = App("tallies")
    counts = app.map("counts", int)

    @actor(app)
    class Tally(Actor[int]):
        @group_commit
        async def add(self, also_outside: bool) -> int:
            self.state += await counts.get("step") or 1
            if also_outside:
                await counts.put("total", self.state)
            return self.state

        @group_commit
        async def compare(self, other: str) -> bool:
            return self.state > await client(app, Tally).for_key(other).add(False)

    async with ActorCluster(app):
        tally = client(app, Tally).for_key("a")
        with pytest.raises(InvalidArgument, match="has @group_commit"):
            await tally.add(True)
        with pytest.raises(InvalidArgument, match="compare has @group_commit"):
            await tally.compare("b")
        assert await tally.add(False) == 1
        assert await counts.get("total") is None


@virtual
async def test_a_message_that_fails_changes_nothing() -> None:
    async with Pads() as c:
        pad = c.pad("a")
        await pad.add("kept")
        with pytest.raises(Refused):
            await pad.add("refused", refuse=True)
        with pytest.raises(DeadlineExceeded), deadline(1):
            await pad.slow("late", 2)
        with pytest.raises(TooLarge, match="spread them"):
            await pad.add("x" * 2**20)
        with pytest.raises(InvalidArgument, match="after_s"):
            await pad.later("x", float("nan"))
        await asyncio.sleep(3)
        assert await pad.read() == ["kept"]


@virtual
async def test_calls_with_one_idempotency_key_get_the_first_answer() -> None:
    async with Pads() as c:
        with idempotency_key("k"):
            assert await outcomes(c.pad("a").add("x"), c.pad("a").add("x")) == [["x"], ["x"]]
            c.broken.add("y")
            await outcomes(c.pad("b").add("y"))
            c.broken.clear()
        await c.replace()
        await asyncio.sleep(600)
        with idempotency_key("k"):
            assert await c.pad("a").add("x") == ["x"]
            assert list(map(type, await outcomes(c.pad("b").add("y"), c.pad("a").add("z")))) == [
                Refused,
                KeyReused,
            ]
            with acting_as(Principal("user", "eve")):
                assert await c.pad("a").add("x") == ["x", "x"]


@virtual
async def test_a_deleted_actor_leaves_nothing_behind() -> None:
    async with Pads() as c:
        before = await c.keys()
        await c.pad("a").add("x")
        await c.pad("a").delete()
        assert await c.pad("a").add("y") == ["y"]
        await c.pad("a").delete()
        await asyncio.sleep(300)
        assert await c.keys() == before
        assert not (await c.show("a")).active


@virtual
async def test_mailboxes_and_activations_are_bounded() -> None:
    async with Pads(mailbox=3, max_active=2) as c:
        *done, full, crowded = await outcomes(*(c.pad(key).slow("x", 1) for key in "aaabac"))
        assert done == [None] * 4
        assert "the mailbox of Pad[a] is full" in str(full)
        assert "max_active" in str(crowded)
        assert {(type(each), each.outcome) for each in (full, crowded)} == {(Overloaded, Outcome.NOT_APPLIED)}
        assert [len(await c.pad(key).read()) for key in "cdab"] == [0, 0, 3, 1]
        assert len(await admin.activations(c.nodes[0].runtime)) == 2


@virtual
async def test_hooks_run_around_each_activation() -> None:
    app, events = App("hooks"), []

    @actor(app, idle_s=5)
    class Lamp(Actor[int]):
        async def on_activate(self) -> None:
            self.state += 1
            events.append("on")
            if len(events) == 1:
                raise ValueError("no power")

        async def on_passivate(self) -> None:
            events.append(f"off {self.key}")

        async def count(self) -> int:
            return self.state

    lamp = client(app, Lamp).for_key("a")
    async with ActorCluster(app) as c:
        with pytest.raises(RemoteError, match="no power"):
            await lamp.count()
        for _ in range(4):
            assert await outcomes(lamp.count(), lamp.count()) == [1, 1]
            await asyncio.sleep(4)
        await asyncio.sleep(6)
        assert await lamp.count() == 2
        await c.nodes[0].drain()
        assert events == ["on", "on", "off a", "on", "off a"]


@virtual
async def test_a_cycle_is_named_unless_it_ends_in_a_reentrant_method() -> None:
    async with Pads(2) as c:
        a, b = await c.key_on(0), await c.key_on(1)
        with pytest.raises(CallCycle) as raised:
            await c.pad("outside").relay([a, b, a])
        assert raised.value.message.endswith(f": Pad[{a}].relay -> Pad[{b}].relay -> Pad[{a}].read")
        await c.pad(a).add("x")
        assert await c.pad(a).relay([b, a], "peek") == ["x"]
        assert await outcomes(c.pad(a).slow("y", 1), c.pad(a).peek()) == [None, ["x"]]
        with pytest.raises(InvalidArgument, match="must not change"):
            await c.pad(a).peek(change=True)
        with pytest.raises(CallCycle, match="limit of 32 nested"):
            await c.pad(a).relay([str(n) for n in range(40)])


@virtual
async def test_a_reentrant_call_waits_for_the_activation_but_not_for_the_first_message() -> None:
    async with Pads() as c:
        slow = asyncio.ensure_future(c.pad("a").slow("x", 2))
        with deadline(1):
            assert await outcomes(c.pad("a").peek()) == [[]]
        await slow


@virtual
async def test_a_redirect_is_no_error_in_metrics_or_traces(spans: Any) -> None:
    async with Pads(2) as c:
        pad, leaving = c.pad(await c.key_on(1)), c.nodes[1]
        await asyncio.gather(pad.slow("x", 1), *(pad.add("y") for _ in range(20)), leaving.drain())
        shown = {family.name: family.samples for family in leaving._metrics.collect()}
        assert sum(each.value for each in shown["coterie_calls_total"] if "add" in each.labels[-1]) >= 20
        assert not shown["coterie_calls_failed_total"]
        assert spans()
        assert not [each.name for each in spans() if not each.status.is_ok]


@pytest.mark.parametrize("size", [2, 3])
@virtual
async def test_one_of_several_deadlocked_chains_is_refused(size: int) -> None:
    async with Pads(size) as c:
        keys = [await c.key_on(n) for n in range(size)]
        pairs = list(zip(keys, keys[1:] + keys[:1], strict=True))
        [error] = filter(None, await outcomes(*(c.pad(a).relay([b], pause_s=0.1) for a, b in pairs)))
        assert isinstance(error, CallCycle)
        assert all(f"Pad[{a}].relay -> Pad[{b}].read" in error.message for a, b in pairs)
        # A long wait is no deadlock.
        assert await outcomes(c.pad(keys[0]).slow("x", 3), c.pad(keys[1]).relay(keys[:1])) == [None, ["x"]]


@virtual
async def test_a_reminder_can_be_moved_and_outlives_its_node() -> None:
    async with Pads(idle_s=1) as c:
        await c.pad("a").later("first", 5)
        await c.pad("a").later("moved", 20)
        await c.pad("a").later("named", 100, name="other/one")
        await c.pad("a").later("named", 7, name="other/one")
        await asyncio.sleep(10)
        await c.replace()
        await asyncio.sleep(9)
        assert c.seen == ["named"]
        await asyncio.sleep(2)
        assert await c.saved.get("a") == Notes(["named", "moved"])
        assert not await admin.reminders(c.nodes[0].runtime)


@virtual
async def test_a_periodic_reminder_skips_what_it_missed_and_never_runs_after_it_is_cancelled() -> None:
    async with Pads() as c:
        await c.pad("a").later("x", 10, 10)
        await asyncio.sleep(35)
        await c.kill(0)
        await asyncio.sleep(100)
        await c.add()
        await asyncio.sleep(3)
        assert len(c.seen) == 4
        await c.pad("a").cancel(pause_s=4)  # The next one is in the mailbox by then.
        await asyncio.sleep(30)
        assert len(c.seen) == 4


@virtual
async def test_a_failing_reminder_is_reported_and_retried() -> None:
    async with Pads() as c:
        runtime = c.nodes[0].runtime
        c.broken.add("x")
        await outcomes(c.pad("a").later("x", 0), c.pad("b").later("x", 0))
        await asyncio.sleep(20)
        failing = await admin.reminders(runtime, failing=True)
        assert [(each.failures, each.error) for each in failing] == [(c.seen.count("x") // 2, "Refused")] * 2
        assert "reminders_failing" in {each.check for each in (await doctor(runtime)).findings}
        await admin.cancel_reminder(runtime, "Pad", "b", "_ring")
        assert runtime.status()["actors"]["failing_reminders"] == 1
        c.broken.clear()
        await asyncio.sleep(20)
        assert await outcomes(c.pad("a").read(), c.pad("b").read()) == [["x"], []]
        assert runtime.status()["actors"]["failing_reminders"] == 0


@virtual
async def test_more_reminders_than_fit_in_memory_all_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.actors.schedule.MAX_IN_MEMORY", 8)
    async with Pads() as c:
        await outcomes(*(c.pad("a").later(str(n), 1 + n % 3, name=str(n)) for n in range(60)))
        await asyncio.sleep(30)
        assert sorted(map(int, await c.pad("a").read())) == list(range(60))
        assert c.calls["scan"] > 1, "the later ones were forgotten, and found again"


@virtual
async def test_a_timer_ends_when_it_is_cancelled_or_its_actor_is_idle() -> None:
    async with Pads(idle_s=10) as c:
        await outcomes(c.pad("a").tick(1, 1), c.pad("b").tick(1, 1))
        assert not c.writes
        await asyncio.sleep(3.5)
        await c.pad("a").cancel(pause_s=1)
        await asyncio.sleep(40)
        assert len(await c.pad("a").read()) == 3
        assert 9 <= len(await c.pad("b").read()) <= 14


@virtual
async def test_operators_see_a_hot_actor_and_can_edit_its_state() -> None:
    async with Pads(2) as c:
        runtime, key = c.nodes[0].runtime, await c.key_on(1)
        await c.pad("quiet").add("x")
        for _ in range(9):
            await outcomes(asyncio.sleep(0.5), *(c.pad(key).read() for _ in range(80)))
        assert [(each.key, each.hot) for each in await admin.activations(runtime)] == [
            (key, True),
            ("quiet", False),
        ]
        assert "hot_actor" in {each.check for each in (await doctor(runtime)).findings}
        assert [each.partitions for each in (await admin.actors(runtime)).types[0].nodes] == [32, 32]
        await put_entry(runtime, "Pad", key, '{"items":["edited"]}')
        assert await c.pad(key).read() == ["edited"]
        found = await admin.actor(runtime, "Pad", key)
        assert (found.node, found.active, found.state) == ("notes-2", True, '{"items":["edited"]}')
        await delete_entry(runtime, "Pad", key)
        assert await c.pad(key).peek() == []


@virtual
async def test_rules_and_encryption_apply() -> None:
    writer = Role("writer")
    c = Pads(2, codec=Encrypting(), allow=writer)
    grant(c.app, writer, to=["user:ann"])
    async with c:
        with acting_as(Principal("user", "ann")):
            assert await c.pad("a").add("classified") == ["classified"]
            await c.pad("a").later("classified too", 1, 100)
        await asyncio.sleep(2)
        assert not [each for each in await c.entries() if b"classified" in each.value]
        assert await c.pad("a").read() == ["classified", "classified too"]
        with acting_as(Principal("user", "eve")), pytest.raises(PermissionDenied):
            await c.pad("a").read()


@virtual
async def test_bad_keys_and_arguments_are_refused() -> None:
    async with Pads() as c:
        for key in ("", 7, "a\0", "\ud800", "é" * 101):
            with pytest.raises(InvalidArgument, match="1 to 200 bytes"):
                await c.pad(key).read()
        with pytest.raises(InvalidArgument, match="for_key"):
            await client(c.app, c.cls).read()
        with pytest.raises(InvalidArgument, match="parameter `item`"):
            await c.pad("a").add(1)
        await c.pad("/" * 200).later("x", 1)


class Model(pydantic.BaseModel):
    tags: set[str] = set()


@pytest.mark.parametrize(
    ("tp", "value"), [(None, None), (dict[str, int], {"a": 1}), (Model, Model(tags={"a", "b"}))]
)
@virtual
async def test_state_of_the_wrong_type_is_refused_with_its_true_outcome(tp: Any, value: Any) -> None:
    app = App("typed")
    marks = app.map("marks", int)

    @actor(app)
    class Box(Actor[tp]):
        async def fill(self, wrong: bool = False, mark: bool = False) -> tp:
            if mark:
                await marks.put("a", 1)
            before, self.state = self.state, "wrong" if wrong else value
            return before

    box = client(app, Box).for_key("a")
    async with ActorCluster(app):
        await box.fill()
        refused = await outcomes(box.fill(wrong=True), box.fill(wrong=True, mark=True))
        assert [each.outcome for each in refused] == [Outcome.NOT_APPLIED, Outcome.UNKNOWN]
        assert await box.fill() == value


async def method(self: Any) -> None: ...
async def stream(self: Any) -> Any:
    yield


@pytest.mark.parametrize(
    ("base", "members", "options", "message"),
    [
        (object, {}, {}, "subclass of Actor"),
        (Actor, {}, {}, "type of its state"),
        (Actor[Principal], {}, {}, "all have defaults"),
        (Actor[int], {"remind": method}, {}, "hides Actor.remind"),
        (Actor[int], {"follow": stream}, {}, "is a stream"),
        (Actor[int], {"plain": lambda self: 1}, {}, "must be `async def`"),
        (Actor[int], {"on_activate": lambda self: 1}, {}, "must be an `async def`"),
        (Actor[int], {"__init__": lambda self, key: None}, {}, "must not require arguments"),
        (Actor[int], {}, {"idle": 1}, "no option 'idle'"),
        (Actor[int], {}, {"mailbox": 0}, "mailbox of an actor must be at least 1"),
    ],
)
def test_a_bad_declaration_says_what_is_wrong(base: Any, members: Any, options: Any, message: str) -> None:
    class Base(base): ...

    with pytest.raises(InvalidConfiguration, match=message):
        actor(App("bad"), **options)(type("Bad", (Base,), {"call": method, **members}))


def test_a_busy_actor_delays_no_reminder_of_another() -> None:
    app, rung = App("calendar"), []

    @actor(app)
    class Calendar(Actor[int]):
        async def plan(self, count: int, after_s: float) -> None:
            for number in range(count):
                self.remind(self._ring, after_s=after_s, name=str(number))

        async def _ring(self) -> None:
            rung.append(self.key)
            await asyncio.sleep(1)

    neighbour = next(key for key in map(str, range(9999)) if partition_of(key) == partition_of("busy"))

    async def scenario() -> None:
        async with Cluster(app, nodes=1):
            await client(app, Calendar).for_key("busy").plan(40, 10)
            await client(app, Calendar).for_key(neighbour).plan(1, 12)
            await asyncio.sleep(13)
            assert neighbour in rung
            await asyncio.sleep(45)
            assert rung.count("busy") == 40

    simulate(scenario)


def test_the_decorator_without_an_app_says_what_to_write() -> None:
    with pytest.raises(InvalidConfiguration, match=r"write @actor\(app\)"):
        actor(Actor)
