"""The conformance suite of `RunStorage`. For claims, see `worker/test_claims.py`."""

import asyncio
from collections.abc import AsyncIterator, Mapping

import pytest
from core.runs.real_nodes import eventually
from virtual import entries

from coterie import App
from coterie._core.ports.store import ABSENT
from coterie._core.ports.wire import to_failure
from coterie._core.runs import transitions
from coterie._core.runs.causes import Cause
from coterie._core.runs.client import Runs
from coterie._core.runs.filters import Filter
from coterie._core.runs.ready_queues import ReadyQueue
from coterie._core.runs.search import due_runs, find_runs
from coterie._core.runs.state import LATEST, UNFINISHED, Chunk, Routing, RunRecord, RunRequest, Status
from coterie._core.runs.storage import FIRST_PAGE, PAGE, Assignment, Slot
from coterie._core.runs.table_storage import open_storage
from coterie._core.storage.names import quoted
from coterie.errors import Cancelled, Conflict

pytestmark = pytest.mark.end_to_end

app = App("shop")
CANCELLED = Cause.of(to_failure(Cancelled("by a test")))
NO_QUEUE = Routing()
MAILS = Routing(queue="mails")


@app.task
async def send() -> None:
    pass


@pytest.fixture
async def runs(engine_url: str) -> AsyncIterator[Runs]:
    """The runs as a caller sees them. There is no node that would change them."""
    async with app.connect(engine_url):
        yield send._definition.runs()


def new(
    id_: str,
    routing: Routing = NO_QUEUE,
    *,
    workflow: str = "send",
    created: float = 100,
    begins_at: float = 0,
    deadline: float = 0,
    attributes: Mapping[str, str] = {},
    chunk: Chunk | None = None,
) -> RunRecord:
    request = RunRequest(
        arguments=b"\x80", digest=b"", created=created, deadline=deadline, attributes=attributes, chunk=chunk
    )
    return transitions.create(workflow, id_, request, routing, begins_at=begins_at)


def claimed(run: RunRecord, owner: str = "one") -> RunRecord:
    return transitions.claim(run, owner=owner, node=owner, now=200)


def done(run: RunRecord, *, now: float = 300, failed_inputs: int = 0) -> RunRecord:
    ended = transitions.succeed(claimed(run), now=now, result=b"", journal=b"", failed_inputs=failed_inputs)
    return transitions.without_owner(ended)


def retrying(run: RunRecord, until: float) -> RunRecord:
    return transitions.back_off(claimed(run), until=until, next_attempt=2, error="OSError: busy")


async def insert(runs: Runs, *records: RunRecord, lease: int = 0) -> None:
    commits = [runs.storage.change(None, ABSENT, run, lease=lease) for run in records]
    await asyncio.gather(*(runs.store.commit(commit) for commit in commits))


async def update(runs: Runs, after: RunRecord) -> None:
    await runs.replace(await runs.find(after.path), after)


async def found(runs: Runs, wanted: Filter) -> list[str]:
    return [run.id for run in await find_runs(runs, wanted, limit=10 * PAGE)]


async def test_a_run_is_inserted_only_once(runs: Runs) -> None:
    run = new("ä/b %'")
    await insert(runs, run)
    with pytest.raises(Conflict):
        await insert(runs, new(run.id, MAILS))
    assert await runs.read(run.path) == run
    assert [front.ready for front in await runs.storage.fronts(1)] == [ReadyQueue.of(run)]


async def test_an_update_from_an_old_version_changes_nothing(runs: Runs) -> None:
    await insert(runs, new("a"))
    stored = await runs.find("send/a")
    version = await runs.replace(stored, claimed(stored.run, "one"))
    with pytest.raises(Conflict):
        await runs.replace(stored, claimed(stored.run, "two"))
    assert await runs.find("send/a") == (claimed(stored.run, "one"), version)
    assert await runs.storage.owners() == ["one"]
    assert await runs.storage.fronts(1) == []


async def test_a_node_owns_a_run_until_it_is_released_or_cleaned_up(runs: Runs) -> None:
    first = claimed(new("a"))
    second = claimed(new("b"))
    ended = transitions.succeed(claimed(new("c"), "one-more"), now=300, result=b"", journal=b"")
    await insert(runs, first, second, ended, new("d"))
    await update(runs, transitions.cancel(second, now=300, cause=CANCELLED))
    assert sorted(await runs.storage.owners()) == ["one", "one-more"]
    assert await runs.storage.owned_by("one") == [Assignment("send/a", False), Assignment("send/b", True)]
    await update(runs, transitions.release(first, owner_died=True, was_interrupted=True))
    await update(runs, transitions.without_owner(ended))
    assert await runs.storage.owners() == ["one"]
    assert await runs.storage.owned_by("one") == [Assignment("send/b", True)]


def timers_of_each_kind(name: str, at: float) -> list[RunRecord]:
    return [
        new(f"scheduled-{name}", begins_at=at),
        retrying(new(f"retrying-{name}"), at),
        transitions.suspend(claimed(new(f"waiting-{name}")), until=at),
        new(f"timeout-{name}", deadline=at),
        new(f"both-{name}", begins_at=LATEST - 1, deadline=at),
    ]


async def test_timers_include_all_due_runs_and_the_next_one(runs: Runs) -> None:
    now = await runs.clock.now()
    due = []
    for number in range(PAGE // 4):
        due += timers_of_each_kind(f"due-{number}", 500)
    later = []
    for number in range(FIRST_PAGE + 1):
        later += timers_of_each_kind(f"later-{number}", now + 7200)
    next_one = transitions.suspend(claimed(new("next")), until=now + 3600)
    await insert(runs, *due, *later, next_one, new("no-timer"), done(new("ended", deadline=500)))
    assert sorted(await due_runs(runs, now, 10 * PAGE)) == sorted((run.path, 500) for run in due)
    assert next_one.path in dict(await due_runs(runs, now + 3601, 10 * PAGE))


async def test_a_ready_queue_is_in_the_order_of_priority_and_arrival(runs: Runs) -> None:
    first = new("c", MAILS, created=1)
    urgent = new("d", Routing(queue="mails", priority=1), created=2)
    elsewhere = new("e", Routing(queue="mails2"))
    await insert(runs, first, urgent, elsewhere)
    await insert(runs, new("b", MAILS, workflow="bill", created=3), new("a", MAILS, created=4))
    mails = ReadyQueue.of(first)
    assert (mails, 1, ("send/d", 2)) in await runs.storage.fronts(1)
    assert sorted(await runs.storage.fronts(10)) == [
        (mails, 1, ("bill/b", 3)),
        (mails, 3, ("send/c", 1)),
        (ReadyQueue.of(elsewhere), 1, ("send/e", elsewhere.request.created)),
    ]
    assert await runs.storage.count_arrivals(first, since=2.5, limit=10) == 2
    assert await runs.storage.count_arrivals(first, since=2.5, limit=1) == 1


async def test_each_filter_selects_its_runs(runs: Runs) -> None:
    await insert(
        runs,
        new("plain"),
        new("newer", workflow="send@2"),
        new("other", workflow="sender", attributes={"user": "ada"}),
        new("mail_1", MAILS, attributes={"user": "ada", "plan": "pro"}),
        claimed(new("mail-2", MAILS, attributes={"user": "adam"})),
        done(new("ended", MAILS, attributes={"user": "ada"})),
    )
    cases = [
        (Filter(), ["ended", "mail-2", "mail_1", "newer", "other", "plain"]),
        (Filter(statuses=UNFINISHED), ["mail-2", "mail_1", "newer", "other", "plain"]),
        (Filter(statuses=(Status.RUNNING, Status.DONE)), ["ended", "mail-2"]),
        (Filter(task="send"), ["ended", "mail-2", "mail_1", "newer", "plain"]),
        (Filter(task="send", version=2), ["newer"]),
        (Filter(queue="mails"), ["ended", "mail-2", "mail_1"]),
        (Filter(attributes={"user": "ada"}), ["ended", "mail_1", "other"]),
        (Filter(attributes={"user": "ada", "plan": "pro"}), ["mail_1"]),
        (Filter(search="d/mail_"), ["mail_1"]),
        (Filter(search="shop"), []),
    ]
    for wanted, expected in cases:
        assert sorted(await found(runs, wanted)) == expected, wanted


async def test_finding_and_counting_go_beyond_one_page(runs: Runs) -> None:
    ids = [f"{number:04}" for number in range(PAGE + 5)]
    await insert(runs, *(done(new(id_), now=300) for id_ in ids))
    old = done(new("old", created=99), now=301)
    await insert(runs, old, done(new("new", workflow="bill@2", created=101), now=299), new("queued"))
    succeeded = Filter(statuses=(Status.DONE,))
    assert await found(runs, succeeded) == ["new", *reversed(ids), "old"]
    assert await runs.storage.count(succeeded) == {("bill", "done"): 1, ("send", "done"): PAGE + 6}
    assert await runs.storage.count(Filter(statuses=(Status.FAILED,))) == {}
    sent = (await runs.storage.successes(3))["send"]
    assert (sent.total, sent.is_estimate, len(sent.latest)) == (PAGE + 6, False, 3)


async def test_a_finished_run_that_is_being_cleaned_up_is_counted_once(runs: Runs) -> None:
    ended = transitions.succeed(claimed(new("a")), now=300, result=b"", journal=b"")
    await insert(runs, ended, claimed(new("b", MAILS)), new("c", deadline=500))
    expected = {("send", "done"): 1, ("send", "running"): 1, ("send", "queued"): 1}
    assert await runs.storage.count(Filter()) == expected
    assert await runs.storage.count_by_queue() == {("mails", "running"): 1, ("", "queued"): 1}


async def test_a_run_arrives_when_it_is_queued_again(runs: Runs) -> None:
    run = transitions.retry(retrying(new("a", MAILS, created=1), 500), now=400)
    await insert(runs, run)
    assert await runs.storage.count_arrivals(run, since=399, limit=10) == 1


async def test_slots_are_held_by_running_waiting_and_borrowing_runs(runs: Runs) -> None:
    holder = claimed(new("holder", Routing(queue="mails", key="a/b")))
    await insert(
        runs,
        holder,
        transitions.suspend(claimed(new("waiting", MAILS)), until=500),
        transitions.borrow_slot(new("borrower", MAILS), lender="send/waiting"),
        new("queued", MAILS),
        retrying(new("retrying", MAILS), 500),
        done(new("ended", MAILS)),
        claimed(new("elsewhere", Routing(queue="mails2"))),
    )
    others = {"send/waiting": Slot(quoted(""), ""), "send/borrower": Slot(quoted(""), "send/waiting")}
    assert await runs.storage.slots("mails") == {"send/holder": Slot(quoted("a/b"), ""), **others}
    await update(runs, transitions.park(holder, error="stuck"))
    assert await runs.storage.slots("mails") == others


async def test_a_tally_adds_up_the_finished_chunks_of_one_batch(runs: Runs) -> None:
    stopped = claimed(new("b", chunk=Chunk("send/x", 10, 5)))
    await insert(
        runs,
        done(new("a", chunk=Chunk("send/x", 0, 10)), failed_inputs=2),
        transitions.end_cancelled(stopped, now=300, cause=CANCELLED, journal=b"", attempts=1),
        claimed(new("c", chunk=Chunk("send/x", 15, 100))),
        done(new("d", chunk=Chunk("send/xy", 0, 1000))),
    )
    assert await runs.storage.tally("send/x") == (15, 7)
    assert await runs.storage.tally("send/none") == (0, 0)


async def test_a_finished_run_expires_with_its_lease_unless_it_was_retried(runs: Runs) -> None:
    stopped = claimed(new("kept", attributes={"user": "ada"}))
    stopped = transitions.end_cancelled(stopped, now=300, cause=CANCELLED, journal=b"", attempts=1)
    lease = await runs.store.grant(2)
    await insert(runs, stopped, done(new("expiring", attributes={"user": "ada"})), lease=lease)
    await update(runs, transitions.reopen(stopped, now=400, arguments=b"\x80", journal=b"", deadline=0))

    async def has_expired() -> bool:
        return not any("expiring" in entry.key for entry in await entries(runs.store, app))

    await eventually(has_expired)
    assert await runs.storage.count(Filter(statuses=(Status.DONE,))) == {}
    assert await found(runs, Filter(attributes={"user": "ada"})) == ["kept"]


async def test_an_app_does_not_see_the_runs_of_another(runs: Runs) -> None:
    await insert(
        runs, new("a"), claimed(new("b", MAILS, deadline=500)), done(new("c", chunk=Chunk("x", 0, 1)))
    )
    other = open_storage(runs.runtime.ports.store_engine, runs.store, "other")
    assert await other.owners() == []
    assert await other.fronts(1) == []
    assert await other.slots("mails") == {}
    assert await other.tally("x") == (0, 0)
    assert await other.count(Filter()) == {}
    assert await other.count_by_queue() == {}
    assert await other.successes(1) == {}
    assert [page async for page in other.timers(runs.clock) if page] == []
    assert [page async for page in other.find(Filter()) if page] == []
