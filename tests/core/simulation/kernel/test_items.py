"""No item of a loop gets the record of another, although the function of a `once` or a step hides it."""

from __future__ import annotations

import asyncio
import random
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from payload_codecs import Encrypting
from virtual import FaultyCluster, virtual

from coterie import App, gather, once, step
from coterie.errors import Parked

pytestmark = pytest.mark.exhaustive

app = App("items")
names: list[str] = []
"""What the code reads outside of `once` and of steps, as it might iterate over a set."""
sent: list[str] = []
state = SimpleNamespace(name="", current=None)
TENANT = ContextVar[str]("tenant")
TABLE = {name: {"to": name} for name in "abc"}
CODE: dict[str, Callable[[], Awaitable[None]]] = {}


def code(function: Callable[[], Awaitable[None]]) -> str:
    CODE[function.__name__] = function
    return function.__name__


@app.task
async def task(name: str) -> None:
    await CODE[name]()


@app.workflow
async def workflow(name: str) -> None:
    await CODE[name]()


@pytest.fixture(autouse=True)
def _forget() -> None:
    names[:], sent[:], state.current = "ab", [], None


async def interrupted(work: Any, name: str, again: str) -> None:
    """Run some code, and replace its node while `b` is being sent. After that, `names` are `again`."""
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await work.start(name)
        await asyncio.sleep(15)
        names[:] = again
        await cluster.replace()
        await run.result()


async def send(name: str) -> None:
    await asyncio.sleep(10 if name == "a" else 20)
    sent.append(name)


@contextmanager
def acting_for(name: str) -> Iterator[None]:
    token = TENANT.set(name)
    yield
    TENANT.reset(token)


async def report(_month: str = "") -> str:
    await send(TENANT.get())
    return TENANT.get()


async def report_for(name: str, month: str = "May") -> None:
    with acting_for(name):
        assert await once(lambda: report(month)) == name


class Mail:
    def __init__(self, fields: dict[str, str]) -> None:
        self.fields, self.connection = fields, object()

    async def send(self) -> None:
        await send(self.fields["to"])


class Batch:
    """It looks like a connection, whose state does not count."""

    def __init__(self) -> None:
        self.loop, self.names = asyncio.get_running_loop(), list[str]()

    def add(self, name: str) -> Batch:
        self.names.append(name)
        return self

    async def send(self) -> None:
        await send(self.names[-1])

    def close(self) -> None: ...


@dataclass
class Tenant:
    slug: str
    language: str
    load: float


async def stream() -> AsyncIterator[str]:
    for name in [*names]:
        yield name


@code
async def in_a_global() -> None:
    for name in [*names]:
        state.name = name
        await once(lambda: send(state.name))


@code
async def in_a_connection() -> None:
    for name in [*names]:
        await once(Batch().add(name).send)


@code
async def in_a_context() -> None:
    for tenant in [Tenant(name, "en", random.random()) for name in names]:
        with acting_for(tenant.slug):
            await once(partial(report, tenant.language))


@code
async def of_a_stream() -> None:
    async for name in stream():
        await report_for(name)


@code
async def of_a_comprehension() -> None:
    _ = [await report_for(name) for name in [*names]]


@code
async def of_a_while() -> None:
    todo = deque(names)
    while todo:
        name = todo.popleft()
        await report_for(name)


@code
async def of_a_queue() -> None:
    queue = asyncio.Queue[str]()
    for name in (*names, ""):
        queue.put_nowait(name)
    while name := await queue.get():
        await report_for(name)


@code
async def in_a_handler() -> None:
    for name in [*names]:
        try:
            raise KeyError(name)
        except KeyError:
            await report_for(name)


@code
async def around_a_task() -> None:
    for name in [*names]:
        with acting_for(name):
            await asyncio.create_task(once(report))


@code
async def by_its_index() -> None:
    for at in range(len(names)):
        name = names[at]
        with acting_for(name):
            await once(report)


@code
async def only_as_an_argument() -> None:
    todo = deque(names)
    while todo:
        await report_for(todo.popleft())


@code
async def of_a_test() -> None:
    todo = [*names, ""]
    while name := min(todo, key=todo.index):
        todo.remove(name)
        await report_for(name)


IN_TASKS = [*CODE]


@pytest.mark.parametrize("again", ["ab", "ba", "b"])
@pytest.mark.parametrize("name", IN_TASKS)
@virtual
async def test_once_is_known_by_the_item_of_its_loop(name: str, again: str) -> None:
    if again == "ab":
        await interrupted(task, name, again)
        assert sent == ["a", "b"]
    else:
        with pytest.raises(Parked, match=r"when `(name|tenant)` was another\s+item"):
            await interrupted(task, name, again)
        assert sent == ["a"]


@virtual
async def test_a_crash_between_two_items_shows_too() -> None:
    @code
    async def slowly() -> None:
        for name in [*names]:
            with acting_for(name):
                await once(report)
            await asyncio.sleep(10)

    with pytest.raises(Parked, match=r"when `name` was another\s+item"):
        await interrupted(task, slowly, "ba")
    assert sent == ["a"]


@virtual
async def test_if_the_function_has_a_shared_part_of_them_it_shows_at_the_second_call() -> None:
    @code
    async def in_one_month() -> None:
        for name, month in [(name, "May") for name in names]:
            with acting_for(name):
                await once(partial(report, month))
            await asyncio.sleep(10)

    with pytest.raises(Parked, match=r"when `name` was another\s+item"):
        await interrupted(task, in_one_month, "ba")
    assert sent == ["a"]


@contextmanager
def current(mail: Mail) -> Iterator[None]:
    previous, state.current = state.current, mail
    yield
    state.current = previous


@code
async def noted_after_a_read() -> None:
    for name in [*names]:
        mail = Mail({"to": name})
        state.previous, state.current = state.current, mail
        await once(mail.send)


@code
async def noted_by_a_helper() -> None:
    for mail in [Mail({"to": name}) for name in names]:
        with current(mail):
            await once(mail.send)


@pytest.mark.parametrize("again", ["ab", "ba", "b"])
@pytest.mark.parametrize("name", [noted_after_a_read, noted_by_a_helper])
@virtual
async def test_an_item_stays_one_if_it_replaces_the_previous_one_in_a_global(name: str, again: str) -> None:
    with nullcontext() if again == "ab" else pytest.raises(Parked, match="with other values"):
        await interrupted(task, name, again)
    assert sent == (["a", "b"] if again == "ab" else ["a"])


@pytest.mark.parametrize("keys", ["k", "nk"], ids=["same key", "rotated key"])
@pytest.mark.parametrize("again", ["ab", "b"])
@virtual
async def test_the_same_holds_with_encryption(again: str, keys: str) -> None:
    def encrypted(keys: str) -> tuple[App, Any]:
        app = App("encrypted", payload_codec=Encrypting(keys))
        return app, app.task(CODE[of_a_while])

    first, work = encrypted("k")
    async with FaultyCluster(first, nodes=1) as cluster:
        await work.options(id="it").start()
        await asyncio.sleep(15)
        names[:], (cluster.app, work) = again, encrypted(keys)
        await cluster.replace()
        with nullcontext() if again == "ab" else pytest.raises(Parked, match=r"another\s+item"):
            await work.handle("it").result()


@code
async def side_by_side() -> None:
    request = uuid4().hex
    await asyncio.gather(*(asyncio.wait_for(logged(name, request), 60) for name in names))


async def logged(name: str, _request: str) -> None:
    await once(lambda: len(name))
    await report_for(name)


@pytest.mark.parametrize("again", ["ab", "ba"])
@virtual
async def test_each_task_gets_its_own_value_in_any_order(again: str) -> None:
    await interrupted(task, side_by_side, again)
    assert sent == ["a", "b"]


@virtual
async def test_a_task_does_not_get_that_of_one_which_is_gone() -> None:
    @code
    async def blind() -> None:
        await asyncio.gather(*map(report_for, names))

    with pytest.raises(Parked, match=r"when `name` was another\s+item"):
        await interrupted(task, blind, "b")


def fetched() -> list[dict[str, Any]]:
    """Return rows that have a column which is different each time."""
    return [{"name": name, "etag": uuid4().hex} for name in names]


async def send_row(row: dict[str, Any]) -> None:
    name = row["name"]
    await once(lambda: uuid4().hex)
    await once(lambda: send(name))
    await once(datetime.now)


@code
async def rows_that_change() -> None:
    for row in fetched():
        await send_row(row)


@code
async def such_rows_in_pages() -> None:
    for page in [{"rows": fetched(), "cursor": uuid4().hex}]:
        for row in page["rows"]:
            await send_row(row)


@code
async def such_rows_with_an_id() -> None:
    for row in [each | {"id": each["name"]} for each in fetched()]:
        await report_for(row["name"])


@code
async def rows_that_a_function_changes() -> None:
    for row in [{"name": name, "status": "new"} for name in names]:
        state.current = row
        await once(lambda: state.current.update(status="sent"))
        await report_for(row["name"])


@code
async def random_pauses() -> None:
    for pause, name in [(random.randrange(1, 10**6), name) for name in names]:
        await asyncio.sleep(pause / 10**6)
        await report_for(name)


@code
async def a_value_for_later() -> None:
    for name, trace in [(name, uuid4().hex) for name in names]:
        await report_for(name)
        assert trace


@code
async def temporary_files() -> None:
    for path in [Path(tempfile.gettempdir(), uuid4().hex, f"{name}.csv") for name in names]:
        await report_for(path.stem)


@code
async def a_poll() -> None:
    with closing(Batch()) as connection:
        for each in [connection] * 8:
            await once(each.close)
            await once(Batch().close)
    for name in names:
        await report_for(name)


async def ask_with(_request: str) -> int:
    return await once(int)


@code
async def a_poll_with_ids() -> None:
    rounds = 0
    while not await ask_with(uuid4().hex) and rounds < 3:
        rounds += 1
    for name in names:
        await report_for(name)


class Api:
    def __init__(self, token: str) -> None:
        self.token, self.connection = token, object()

    async def send(self, name: str) -> None:
        await send(name)


@code
async def a_client_on_demand() -> None:
    for name in names:
        if state.current is None:
            state.current = Api(uuid4().hex)
        await once(partial(state.current.send, name))


class Page(Sequence[str]):
    def __len__(self) -> int:
        return 1

    def __getitem__(self, at: Any) -> Any:
        sent.append("loaded")
        raise IndexError(at)


@code
async def a_lazy_page() -> None:
    for name, page in [(name, Page()) for name in names]:
        if page is not None:
            await report_for(name)


@code
async def the_mirror_that_answers() -> None:
    for mirror in [uuid4().hex]:
        if mirror:
            await once(int)
    for name in names:
        await report_for(name)


@code
async def named_workers() -> None:
    todo = deque(names)

    async def work(worker: str) -> None:
        while todo and worker:
            name = todo.popleft()
            await report_for(name)

    await asyncio.gather(work(uuid4().hex), work(uuid4().hex))


AMBIGUOUS = [rows_that_change, such_rows_in_pages, a_value_for_later, the_mirror_that_answers]
"""If what differs were the customer, and the value a key, these would look the same and lose a payment."""


@pytest.mark.parametrize("name", AMBIGUOUS)
@virtual
async def test_what_may_say_which_item_it_is_must_not_differ(name: str) -> None:
    with pytest.raises(Parked, match=r"when `(row|trace|mirror)` was another\s+item"):
        await interrupted(task, name, "ab")
    assert sent == ["a"]


@pytest.mark.parametrize(
    "name", [each for each in [*CODE][[*CODE].index(rows_that_change) :] if each not in AMBIGUOUS]
)
@virtual
async def test_what_does_not_say_which_item_it_is_may_differ(name: str) -> None:
    await interrupted(task, name, "ab")
    assert sent == ["a", "b"]


@virtual
async def test_what_only_differs_between_attempts_never_counts() -> None:
    polls = iter([False, ConnectionError(), False, ConnectionError(), True])

    def is_ready() -> bool:
        if isinstance(answer := next(polls), Exception):
            raise answer
        return answer

    async def poll(_trace: str) -> None:
        while not await once(is_ready):
            await asyncio.sleep(1)

    @code
    async def traced() -> None:
        await poll(uuid4().hex)

    async with FaultyCluster(app, nodes=1):
        await task(traced)


class Keyed:
    """All that it keeps of its argument is a token."""

    def __init__(self, name: str) -> None:
        self.key, self.connection = f"{name}-{uuid4()}", object()

    async def send(self) -> None:
        await send(self.key[0])

    async def forward(self, name: str) -> None:
        await send(name)


@code
async def of_a_table() -> None:
    for name in [*names]:
        await step(Mail(TABLE[name]).send)


@code
async def made_of_a_table() -> None:
    for mail in [Mail(TABLE[name]) for name in names]:
        await step(mail.send)


@code
async def known_by_a_token() -> None:
    for name in [*names]:
        await step(Keyed(name).send)


@code
async def after_a_large_step() -> None:
    numbers = [*range(25_000)]
    await step(lambda: len(numbers))
    for name in [*names]:
        await step(Mail({"to": name}).send)


@code
async def in_a_gather() -> None:
    await gather(step(Keyed(name).send) for name in [*names])


async def send_keyed(name: str) -> None:
    await step(Keyed(name).send)


@code
async def in_branches() -> None:
    await gather(*map(send_keyed, names))


@pytest.mark.parametrize("again", ["ab", "ba", "b"])
@pytest.mark.parametrize("name", [*CODE][[*CODE].index(of_a_table) :])
@virtual
async def test_so_is_a_step_whose_object_looks_different(name: str, again: str) -> None:
    if again == "ab":
        await interrupted(workflow, name, again)
        assert sent == ["a", "b"]
    else:
        with pytest.raises(Parked, match=r"`(name|mail)` was another\s+item|another order"):
            await interrupted(workflow, name, again)
        assert sent == ["a"]


@virtual
async def test_but_not_one_that_is_given_a_part_of_the_item() -> None:
    @code
    async def by_name() -> None:
        for row in fetched():
            await step(Keyed("-").forward, row["name"])

    await interrupted(workflow, by_name, "ab")
    assert sent == ["a", "b"]


@virtual
async def test_nor_does_a_setting_count_that_a_helper_is_given() -> None:
    async def forward(_setting: str) -> None:
        await step(Keyed("a").send)
        await step(Keyed("b").send)

    @code
    async def configured() -> None:
        await forward(names[0])

    await interrupted(workflow, configured, "x")


@virtual
async def test_a_deployment_may_change_a_table_that_a_body_goes_through() -> None:
    @code
    async def limits() -> None:
        for number, limit in enumerate([*names]):
            if limit:
                await step(Mail({"to": "ab"[number]}).send)

    await interrupted(workflow, limits, "xy")
    assert sent == ["a", "b"]
