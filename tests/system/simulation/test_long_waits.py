"""A wait that uses no attempt shows on its run, in the doctor and in a metric, and the run has a way out."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

import pytest
from virtual import entries, virtual

from coterie import App, Handle, Retry, receive, sleep, step
from coterie._core.ports.store import Commit
from coterie._ops.admin.run_changes import cancel_runs, terminate_runs
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.runs import list_runs
from coterie._ops.doctor.checks import Finding
from coterie._ops.doctor.doctor import doctor
from coterie.errors import RateLimited, Unavailable
from coterie.services import RateLimit, client, export_workflow, remote_workflow, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

bank = App("bank")
clearing = App("clearing")
approved = bank.signal("approved", bool)
permits = RateLimit(bank, "permits", rate=1, per=600)
happened: list[str] = []
cured: list[bool] = []


@pytest.fixture(autouse=True)
def forget() -> None:
    happened.clear()
    cured.clear()


@service(clearing)
class Fees:
    async def charge(self) -> None:
        happened.append("charge")


@export_workflow(clearing)
@clearing.workflow(name="settle")
async def provided(is_buggy: bool) -> None:
    if is_buggy and not cured:
        raise KeyError("a bug in a body parks the run")
    await step(outage)


@remote_workflow(bank, app="clearing")
async def settle(is_buggy: bool) -> None: ...


fees = client(bank, Fees, app="clearing")


async def debit() -> None: ...


async def refund() -> None:
    happened.append("refund")


async def outage() -> None:
    happened.append("attempt")
    if not cured:
        raise Unavailable("the mainframe is away")


async def throttled() -> None:
    if not cured:
        raise RateLimited("slow down", retry_after_s=3600)


async def locked() -> None:
    async with bank.lock("vault"):
        pass


async def locked_patiently() -> None:
    async with bank.lock("vault", wait_s=None):
        pass


async def limited() -> None:
    await permits.acquire()


async def charge() -> None:
    await fees.charge()


async def awaits_remote_run() -> None:
    await settle(is_buggy=True)


async def slow() -> None:
    await asyncio.sleep(200)


async def recovering() -> None:
    await outage()
    await asyncio.sleep(3600)


async def buggy() -> None:
    if not cured:
        raise KeyError("vat")


STEPS = {
    each.__name__: each
    for each in (
        outage,
        throttled,
        locked,
        locked_patiently,
        limited,
        charge,
        awaits_remote_run,
        slow,
        recovering,
    )
}


@bank.task
async def job(kind: str) -> None:
    await STEPS[kind]()


@bank.workflow
async def child() -> None:
    if not cured:
        raise KeyError("a bug in a body parks the run")


@bank.workflow
async def waiting_child() -> None:
    await step(outage)


@bank.workflow
async def tidy() -> None:
    try:
        await sleep(86400)
    finally:
        await step(slow)


@bank.workflow
async def saga(kind: str) -> None:
    await step(debit, undo=refund)
    if kind in STEPS:
        await step(STEPS[kind])
    elif kind in {"remote", "parked_remote"}:
        await step(settle, kind == "parked_remote")
    elif kind == "waiting_child":
        await step(waiting_child)
    elif kind == "parked_child":
        await step(child)
    elif kind == "parked_body":
        raise KeyError("a bug in a body parks the run")
    elif kind == "after_pivot":
        await step(debit, pivot=True, key="pivot")
        await step(buggy, retry=Retry(attempts=1))
    elif kind == "waiting_undo":
        await step(debit, undo=outage, key="second")
        await step(buggy, retry=Retry(attempts=1))
    elif kind == "backoff":
        await step(buggy, retry=Retry(attempts=100, base_s=3000))
    elif kind == "timer":
        await sleep(86400)
    else:
        await receive(approved)


@asynccontextmanager
async def trouble(kind: str) -> AsyncIterator[tuple[Cluster, Callable[[], Awaitable[None]]]]:
    """Yield a cluster in which work of this kind cannot continue, and the function that cures it."""
    async with Cluster(bank, clearing, nodes=1) as cluster:
        await cluster.add()
        vault = bank.lock("vault")
        lease = await vault.acquire()
        await permits.acquire()
        if kind in {"charge", "remote"}:
            cluster.network.cut("bank", "clearing")

        async def cure() -> None:
            cured.append(True)
            await vault.release(lease)
            cluster.network.heal("bank", "clearing")
            with cluster.on(clearing):
                await clearing.runs(status="parked").retry()

        yield cluster, cure


async def long_waits(cluster: Cluster) -> list[Finding]:
    findings = (await doctor(cluster.nodes[0].runtime)).findings
    return [each for each in findings if each.check == "long_wait"]


async def oldest_wait_s(cluster: Cluster) -> float:
    """Return the metric as it is once its samples are fresh."""
    metrics = cluster.nodes[0]._metrics
    metrics.collect()
    await asyncio.sleep(40)
    (family,) = (each for each in metrics.collect() if each.name == "coterie_oldest_wait_seconds")
    return float(next(iter(family.samples)).value)


async def stored_waits(cluster: Cluster) -> list[str]:
    stored = await entries(cluster.nodes[0].runtime.ports.store, bank)
    return [entry.key for entry in stored if "/stall" in entry.key]


class Cause(NamedTuple):
    kind: str
    waits_for: str
    detail: str


CAUSES = [
    Cause("outage", "the end of an outage", "the mainframe is away"),
    Cause("throttled", "a rate limit", "slow down"),
    Cause("locked", "a lock", "the lock 'vault'"),
    Cause("locked_patiently", "a lock", "the lock 'vault'"),
    Cause("limited", "the rate limit 'permits'", "no permit"),
    Cause("charge", "the app 'clearing'", "clearing"),
    Cause("awaits_remote_run", "the operators of the app 'clearing'", "is parked"),
]
CHILDREN = [
    Cause("remote", "the app 'clearing'", "clearing"),
    Cause("parked_remote", "the operators of the app 'clearing'", "is parked"),
]


@pytest.mark.parametrize(
    ("work", "cause"),
    [
        *(pytest.param(job, cause, id=f"task-{cause.kind}") for cause in CAUSES),
        *(pytest.param(saga, cause, id=f"workflow-{cause.kind}") for cause in CAUSES + CHILDREN),
    ],
)
@virtual
async def test_a_wait_is_reported_while_it_lasts(work: Any, cause: Cause) -> None:
    async with trouble(cause.kind) as (cluster, cure):
        runs: list[Handle[None]] = [
            await work.start(cause.kind) for _ in range(1 + (cause.kind != "limited"))
        ]
        await asyncio.sleep(40)
        assert await long_waits(cluster) == []
        await asyncio.sleep(55)

        (finding,) = await long_waits(cluster)
        assert f"for {cause.waits_for}: the run " in finding.summary
        assert cause.detail in finding.summary
        assert ("and 1 more" in finding.summary) == (len(runs) == 2)
        assert finding.command in {f"coterie runs show TARGET {run.path}" for run in runs}
        status = await runs[0].status()
        assert status.blocked_by == cause.waits_for
        assert status.blocked_since is not None
        assert (status.blocked_since - status.started).total_seconds() < 15
        assert cause.detail in status.error
        for row in (await list_runs(cluster.nodes[0].runtime)).runs:
            assert f"for {cause.waits_for}: " in str(row.note)
        assert await oldest_wait_s(cluster) > 120

        await cure()
        for run in runs:
            await run.retry()
            await run.result()
        assert await stored_waits(cluster) == []
        assert await long_waits(cluster) == []
        assert await oldest_wait_s(cluster) == 0


@virtual
async def test_the_wait_of_a_remote_child_is_reported_to_its_parent() -> None:
    async with Cluster(bank, clearing, nodes=1) as cluster:
        await saga.start("remote")
        await asyncio.sleep(150)
        (finding,) = await long_waits(cluster)
        assert "waits for something in that app" in finding.summary


@pytest.mark.parametrize("kind", ["timer", "signal", "slow", "backoff"])
@virtual
async def test_what_the_program_has_asked_for_is_no_problem(kind: str) -> None:
    async with trouble(kind) as (cluster, _):
        run = await saga.start(kind)
        await asyncio.sleep(150)
        assert await long_waits(cluster) == []
        assert (await run.status()).blocked_by == ""


@pytest.mark.parametrize("work", [job, saga], ids=["task", "workflow"])
@virtual
async def test_a_wait_outlasts_its_nodes_and_is_written_once(
    work: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(bank, clearing, nodes=1) as cluster:
        run = await work.start("outage")
        await asyncio.sleep(30)
        before = await entries(cluster.nodes[0].runtime.ports.store, bank)
        await cluster.add()
        await cluster.kill(0)
        await asyncio.sleep(60)
        after = await entries(cluster.nodes[0].runtime.ports.store, bank)
        waits = [entry for entry in after if "/stall" in entry.key]
        assert waits
        assert waits == [entry for entry in before if "/stall" in entry.key]
        assert happened.count("attempt") > 10
        assert (await run.status()).blocked_by == "the end of an outage"


@virtual
async def test_an_attempt_that_gets_past_the_outage_is_not_reported() -> None:
    async with Cluster(bank, clearing, nodes=1) as cluster:
        await job.start("recovering")
        await asyncio.sleep(70)
        assert await long_waits(cluster)
        cured.append(True)
        await asyncio.sleep(70)
        assert await long_waits(cluster) == []


@pytest.mark.parametrize("work", [job, saga], ids=["task", "workflow"])
@virtual
async def test_a_step_that_is_interrupted_again_and_again_is_reported(work: Any) -> None:
    async with Cluster(bank, clearing, nodes=1) as cluster:
        run = await work.start("slow")
        for expected in (0, 1):
            await asyncio.sleep(70)
            await cluster.add()
            await cluster.kill(0)
            await asyncio.sleep(30)
            assert len(await long_waits(cluster)) == expected
        await asyncio.sleep(70)
        (finding,) = await long_waits(cluster)
        assert "interrupted 2 times" in finding.summary
        await run.result()
        assert await stored_waits(cluster) == []


@virtual
async def test_many_runs_with_one_cause_hide_no_other_cause() -> None:
    async with trouble("outage") as (cluster, _):
        for _ in range(105):
            await job.start("throttled")
        await job.start("locked")
        await asyncio.sleep(70)
        summaries = sorted(each.summary for each in await long_waits(cluster))
        assert len(summaries) == 2
        assert "at least 99 more" in "".join(summaries)


@virtual
async def test_a_wait_that_an_old_release_has_ended_is_forgotten() -> None:
    async with trouble("throttled") as (cluster, _):
        await job.start("throttled")
        await asyncio.sleep(70)
        in_journal = [key for key in await stored_waits(cluster) if "/log/" in key]
        await cluster.nodes[0].runtime.ports.store.commit(Commit(deletes=tuple(in_journal)))
        assert await long_waits(cluster) == []
        assert await stored_waits(cluster) == []


# Whether the fault lets the run undo its first step. The fault is never healed.
WAYS_OUT = {
    **dict.fromkeys((cause.kind for cause in CAUSES), True),
    **dict.fromkeys(("timer", "signal", "slow", "parked_body", "parked_child", "parked_remote"), True),
    "backoff": True,
    "waiting_child": True,
    "remote": False,  # The start may have arrived, and the remote run may succeed.
    "after_pivot": False,
    "waiting_undo": False,
}


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["open", "cancelled"])
@pytest.mark.parametrize("kind", WAYS_OUT)
@virtual
async def test_every_open_run_offers_a_way_out(kind: str, is_cancelled: bool) -> None:
    async with trouble(kind) as (cluster, _):
        runtime = cluster.nodes[0].runtime
        run = await saga.start(kind)
        await asyncio.sleep(20)
        if is_cancelled:
            await cancel_runs(runtime, (run.path,))
            await asyncio.sleep(20)
        tried = set[str]()
        while not (shown := await show_run(runtime, run.path)).ended:
            offers = [each for each in shown.choices if each.action in {"cancel", "terminate"}]
            way = next(each for each in offers if each.action + each.option not in tried)
            tried.add(way.action + way.option)
            if way.action == "cancel":
                changed = await cancel_runs(runtime, (run.path,), interrupt=way.option == "interrupt")
            else:
                changed = await terminate_runs(runtime, (run.path,))
            assert changed.changed == [run.path]
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(run.result(), return_exceptions=True), 250)
        assert happened.count("refund") == WAYS_OUT[kind]
        assert await stored_waits(cluster) == []


@virtual
async def test_a_cleanup_that_makes_progress_is_not_called_stuck() -> None:
    async with Cluster(bank, clearing, nodes=1) as cluster:
        run = await tidy.start()
        await asyncio.sleep(5)
        await run.cancel()
        await asyncio.sleep(5)
        shown = await show_run(cluster.nodes[0].runtime, run.path)
        assert shown.choices[0].effect == "if slow cannot finish, give it up, and end the run"
