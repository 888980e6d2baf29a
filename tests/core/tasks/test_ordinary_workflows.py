"""In a workflow, errors, children, sleeps, logs and threads behave as a Python programmer expects."""

import asyncio
import json
import logging
import time
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from email.message import Message
from typing import Any
from urllib.error import HTTPError

import pytest
from virtual import FaultyCluster, entries, on_cluster, virtual

from coterie import App, Retry, current_run, gather, now, receive, sleep, step
from coterie.errors import Cancelled, FinalError, KeyReused, Parked, RateLimited, RemoteError
from coterie.testing import Cluster

app = App("office")
go = app.signal("go", bool)
counts = app.map("counts", int)
desk = app.lock("desk")
exports = app.queue("exports", per_key=1)
log = logging.getLogger("office")
TWICE = Retry(attempts=2)
seen: list[object] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    seen.clear()


# Errors.


@dataclass
class Shortfall(Exception):
    amount: Decimal


class Underlying(Exception):
    pass


class Peculiar(Exception):
    def __new__(cls, *, code: int) -> Peculiar:
        return super().__new__(cls)

    def __init__(self, *, code: int) -> None:
        super().__init__()


class Invalid(Exception):
    """An error with the structure of Django's `ValidationError`."""

    def __init__(self, what: str | dict[str, list[Invalid]]) -> None:
        super().__init__()
        self.what = what
        self.error_list = [self]

    def __str__(self) -> str:
        if isinstance(self.what, dict):
            return str(self.what["name"][0])
        return str(self.error_list[0].what)


def closed_http_error() -> HTTPError:
    error = HTTPError("http://bank", 402, "no funds", Message(), None)
    error.close()
    return error


ERRORS: dict[str, Callable[[], Exception]] = {
    "os": lambda: FileNotFoundError(2, "not found", "a.txt"),
    "json": lambda: json.JSONDecodeError("bad", "{", 1),
    "unicode": lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"),
    "key": lambda: KeyError(("a", 1)),
    "dataclass": lambda: Shortfall(Decimal("1.50")),
    "http": closed_http_error,
    "nested": lambda: Invalid({"name": [Invalid("too long")]}),
    "generated": type("NoSuchKey", (LookupError,), {}),
    "peculiar": lambda: Peculiar(code=1),
    "secret": lambda: OSError("no answer from redis://ada:hunter2@cache"),
    "final": lambda: FinalError(ValueError("no such card")),
    "final text": lambda: FinalError("no such card"),
}


def fail(kind: str) -> None:
    seen.append("attempt")
    error = ERRORS[kind]()
    raise error from Underlying()


failing_task = app.task(retry=TWICE)(fail)


@app.task(process=True, retry=TWICE)
def failing_process(kind: str) -> None:
    fail(kind)


@app.workflow
async def failing_workflow(kind: str) -> None:
    await step(fail, kind, retry=TWICE)


@app.workflow
async def catch(kind: str, through: str = "step") -> str:
    children = {"task": failing_task, "workflow": failing_workflow, "process": failing_process}
    try:
        await (step(fail, kind, retry=TWICE) if through == "step" else step(children[through], kind))
    except Exception as error:
        text = f"{error!r} {error}"
    await step(str.upper, text)  # A replay parks the run unless it gets the same text.
    await receive(go, timeout_s=0 if through == "process" else 60)
    return text


@pytest.mark.parametrize("through", ["step", "task", "workflow"])
@pytest.mark.parametrize("kind", ["os", "json", "unicode", "key", "dataclass", "http", "nested"])
@on_cluster(app, needs_virtual_time=True)
async def test_an_error_keeps_its_type_and_fields_also_in_a_replay(kind: str, through: str) -> None:
    error = ERRORS[kind]()
    assert await catch(kind, through) == f"{error!r} {error}"
    assert seen == ["attempt"] * 2


@pytest.mark.ci
async def test_an_error_keeps_its_type_from_a_worker_process() -> None:
    async with Cluster(app, nodes=1, lease_s=30, processes=1):
        assert (await catch("os", "process")).startswith("FileNotFoundError(2")
        assert (await catch("final", "process")).startswith("ValueError('no such card')")
        assert sorted(run.attempt for run in await failing_process.find()) == [1, 2]


@pytest.mark.parametrize(
    ("kind", "type_name", "attempts"),
    [
        ("peculiar", "RemoteError", 2),
        ("generated", "LookupError", 2),
        ("final", "ValueError", 1),
        ("final text", "FinalError", 1),
    ],
)
@on_cluster(app, needs_virtual_time=True)
async def test_errors_that_are_final_or_cannot_be_rebuilt(kind: str, type_name: str, attempts: int) -> None:
    assert (await catch(kind)).startswith(f"{type_name}(")
    assert len(seen) == attempts


@virtual
async def test_a_stored_error_holds_no_password() -> None:
    async with FaultyCluster(app) as cluster:
        assert (await catch("secret", "task")).startswith("OSError(")
        assert not [each.key for each in await entries(cluster.store, app) if b"hunter2" in each.value]


@on_cluster(app, needs_virtual_time=True)
async def test_a_replay_without_the_recorded_class_parks_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    run = await catch.start("dataclass")
    await asyncio.sleep(30)
    with monkeypatch.context() as patch:
        patch.setattr(Shortfall, "__module__", "elsewhere")
        with pytest.raises(Parked, match=r"Shortfall.*Import its class"):
            await run.result()
    monkeypatch.setattr(Underlying, "__module__", "not imported")  # The class of the cause is not needed.
    await run.retry()
    assert (await run.result()).startswith("Shortfall(")


@on_cluster(app, needs_virtual_time=True)
async def test_a_retry_does_not_need_the_class_of_the_error_that_failed_the_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = await failing_workflow.start("dataclass")
    await asyncio.sleep(30)
    monkeypatch.setattr(Shortfall, "__module__", "not imported")
    await run.retry()
    await asyncio.sleep(30)
    assert seen == ["attempt"] * 4


@on_cluster(app, needs_virtual_time=True)
async def test_a_traceback_begins_at_the_users_code(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(RemoteError) as raised:
        await failing_workflow("os")
    await catch("os", "task")
    first_frame = raised.value.remote_traceback.partition("File ")[2].splitlines()[0]
    assert first_frame.endswith("in fail")
    assert "in fail" in caplog.text
    assert "_core" not in caplog.text


@app.task(retry=Retry(attempts=1))
async def throttled() -> float:
    seen.append("attempt")
    if len(seen) == 1:
        raise RateLimited("later", retry_after_s=90)
    return time.time()


@on_cluster(app, needs_virtual_time=True)
async def test_retry_later_waits_and_uses_up_no_attempt() -> None:
    began = time.time()
    assert 90 <= await throttled() - began < 95


# Cancellation and children.


async def charge(takes_s: float) -> None:
    seen.append("charge")
    await asyncio.sleep(takes_s)
    raise ConnectionError


async def void(_takes_s: float) -> None:
    seen.append("void")


@app.workflow
async def pay(takes_s: float, sibling_s: float) -> None:
    await gather(
        step(charge, takes_s, undo=void, retry=Retry(base_s=600, longest_s=600)),
        step(asyncio.sleep, sibling_s),
    )


@pytest.mark.parametrize(("takes_s", "sibling_s"), [(0, 0), (5, 0), (0, 5)])
@on_cluster(app, needs_virtual_time=True)
async def test_a_cancelled_step_with_an_undo_makes_no_new_attempt(takes_s: float, sibling_s: float) -> None:
    run = await pay.start(takes_s, sibling_s)
    await asyncio.sleep(1)
    await run.cancel()
    with pytest.raises(Cancelled):
        await asyncio.wait_for(run.result(), 10)
    assert seen == ["charge", "void"]


@app.task(queue=exports)
async def export(customer: str) -> Decimal:
    seen.append(customer)
    await asyncio.sleep(30)
    return Decimal(7)


@app.workflow
async def close_account(how: str) -> Decimal:
    chosen = export.options(id="export", key="acme")
    if how == "child":
        return await step(chosen, "acme")
    handle = await step(chosen.start, "acme")
    await sleep(20)
    return await step(handle.result, interruptible=True) + 1


@pytest.mark.parametrize(("how", "result"), [("child", 7), ("detached", 8)])
@on_cluster(app, needs_virtual_time=True)
async def test_a_run_with_options_is_started_once_and_gives_its_result(how: str, result: int) -> None:
    assert await close_account(how) == result
    assert seen == ["acme"]


@pytest.mark.parametrize(
    ("how", "exists", "status"),
    [("child", False, "cancelled"), ("child", True, "done"), ("detached", False, "done")],
)
@on_cluster(app, needs_virtual_time=True)
async def test_a_cancellation_reaches_only_a_runs_own_child(how: str, exists: bool, status: str) -> None:
    if exists:
        await export.options(id="export", key="acme").start("acme")
    run = await close_account.start(how)
    await asyncio.sleep(1)
    await run.cancel()
    await asyncio.sleep(40)
    assert (await export.handle("export").status()).status == status


@on_cluster(app, needs_virtual_time=True)
async def test_a_fork_does_not_adopt_the_child_of_the_original() -> None:
    run = await close_account.start("child")
    await run.result()
    with pytest.raises(KeyReused, match="cannot be a child"):
        await (await run.fork()).result()


MISTAKES: dict[str, Callable[[], Any]] = {
    "retry= and repeatable=": lambda: step(throttled, retry=TWICE),
    "both in its options": lambda: step(throttled.options(timeout_s=1), timeout_s=2),
    "debounce_s or unique": lambda: step(throttled.options(id="a", debounce_s=1)),
    "lose the signal": lambda: catch.options(id="a", unique=True).with_signal(go, True),
    "no time zone": lambda: sleep(now().replace(tzinfo=None)),
    "requires a key": lambda: step(void, 1, key=""),
}


@app.workflow
async def mistaken(which: str) -> None:
    await MISTAKES[which]()


@pytest.mark.parametrize("which", MISTAKES)
@on_cluster(app)
async def test_an_option_that_would_be_ignored_is_refused(which: str) -> None:
    with pytest.raises(Parked, match=which):
        await mistaken(which)


# The body.


@app.workflow
async def appointments() -> list[float]:
    began = now()
    times = []
    for until_when in (timedelta(minutes=1), began, -5, began + timedelta(minutes=5)):
        if len(times) == 3 and not seen:
            raise RuntimeError("this parks the run, so that its clock falls behind")
        await sleep(until_when)
        times.append((now() - began).total_seconds())
    return times


@on_cluster(app, needs_virtual_time=True)
async def test_sleep_takes_a_delay_or_a_time_even_in_the_past() -> None:
    run = await appointments.start()
    await asyncio.sleep(200)
    seen.append("fixed")
    await run.retry()
    assert await run.result() == pytest.approx([60, 60, 60, 300], abs=1)


@app.workflow
async def approval() -> None:
    try:
        log.warning("approve %s", current_run().id)
        await receive(go)
        log.warning("approved")
        await sleep(60)
    finally:
        log.warning("over")


@pytest.mark.parametrize("after_s", [0, 1])
@on_cluster(app, needs_virtual_time=True)
async def test_a_body_knows_its_run_and_logs_each_line_once(
    after_s: int, caplog: pytest.LogCaptureFixture
) -> None:
    run = await approval.options(id="trip", after_s=after_s).start()
    await asyncio.sleep(30)
    await run.signal(go, True)
    await run.result()
    assert caplog.messages == ["approve trip", "approved", "over"]


@app.workflow
async def long_history() -> None:
    for number in range(20):
        await step(abs, number)
        seen.append(number)
    await sleep(60)


@on_cluster(app, needs_virtual_time=True)
async def test_a_replay_lets_other_tasks_run() -> None:
    class Interleaving(list[object]):
        def append(self, item: object) -> None:
            super().append(item)
            loop.call_soon(super().append, "other")

    loop = asyncio.get_running_loop()
    run = await long_history.start()
    await asyncio.sleep(30)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(globals(), "seen", Interleaving())
        await run.result()
        assert seen.index("other") < seen.index(19)


# Threads.


def block(number: int) -> None:
    seen.append(number)
    time.sleep(1)


blocking_task = app.task(block)


@app.workflow
async def fan_out() -> None:
    await gather(step(block, number, timeout_s=2, retry=Retry(attempts=1)) for number in range(200))


@virtual
async def test_plain_steps_wait_for_a_thread_outside_their_timeout_and_leave_room_for_tasks() -> None:
    async with Cluster(app, nodes=1):
        run = await fan_out.start()
        await asyncio.sleep(0.5)
        await blocking_task(-1)
        await run.result()
    assert seen.index(-1) < 50
    assert len(seen) == 201


# Retries of code that has a journal.


@app.task
async def note(what: str) -> None:
    seen.append(what)


@app.task
async def behind_a_semaphore(writes: bool) -> None:
    slots = asyncio.Semaphore(1)

    async def handle(item: str) -> None:
        async with slots:
            await (counts.put(item, 1) if writes else note.start(item))

    is_first = current_run().attempt == 1
    await asyncio.gather(*map(handle, "b" if is_first else "ab"))
    if is_first:
        raise ConnectionError


@on_cluster(app, needs_virtual_time=True)
async def test_a_retry_with_only_messages_gets_past_a_semaphore() -> None:
    await asyncio.wait_for(behind_a_semaphore(writes=False), 20)
    await asyncio.sleep(1)
    assert seen == ["b", "a"]


@on_cluster(app, needs_virtual_time=True)
async def test_a_retry_with_writes_shows_what_it_waits_for() -> None:
    run = await behind_a_semaphore.start(writes=True)
    await asyncio.sleep(60)
    error = (await run.status()).error
    assert "has repeated 'put'" in error
    assert "belong in a workflow or a batch" in error


@app.task
async def send_time() -> None:
    await note.start(str(time.time()))
    if current_run().attempt == 1:
        raise ConnectionError


@on_cluster(app)
async def test_a_message_that_changes_in_a_retry_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    await send_time()
    assert caplog.text.count("a retry sent 'start note' with different values") == 1


# Callers.


@on_cluster(app)
async def test_async_code_outside_the_nodes_context_finds_the_node() -> None:
    async def start() -> None:
        await note("started")

    async def scan() -> None:
        seen.extend([item.key async for item in counts.scan()])

    async def lock() -> None:
        async with desk:
            seen.append("locked")

    await counts.put("scanned", 1)
    for endpoint in (start, scan, lock):
        await asyncio.create_task(endpoint(), context=Context())
    assert seen == ["started", "scanned", "locked"]


@pytest.mark.parametrize("has_node", [False, True])
@virtual
async def test_result_warns_once_if_no_node_is_running(
    has_node: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with FaultyCluster(app) as cluster, cluster.caller():
        if not has_node:
            await cluster.stop(0)
        run = await note.options(after_s=60).start("late")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.gather(run.result(), run.result()), 20)
    assert caplog.text.count("no node is running") == (not has_node)
