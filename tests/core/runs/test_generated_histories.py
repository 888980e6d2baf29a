"""The same random commands have the same outcome on both implementations of `RunStorage`.

Histories run concurrently and compete for queues. Each waits for its run to come to rest after a command, so
that its outcome does not depend on timing.
"""

import asyncio
import random
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from core.runs.real_nodes import running
from seeds import SEED, few_or_all
from virtual import increment, until

from coterie import App, CoterieError, Queue, Retry, receive, step
from coterie._core.runs.filters import Filter
from coterie._core.runs.state import Status

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

app = App("histories")
effects = app.map("effects", int)
told = app.signal("told", str)
QUEUES = [None, app.queue("free"), app.queue("keyed", per_key=1), app.queue("paced", per_s=100)]
SIGNALS = ["continue", "finish", "fail", "park"]
COMMANDS = [*SIGNALS, "continue", "cancel", "retry", "retry", "retry", "terminate", "start", "replace"]


@app.task(queue=app.queue("narrow", concurrency=2), retry=Retry(attempts=2, base_s=0.001, longest_s=0.001))
async def obey(id_: str, word: str) -> None:
    await increment(effects, f"{id_} {word}")
    if word == "fail":
        raise ValueError(word)


async def reserve(id_: str) -> None:
    await increment(effects, f"{id_} reserved")


async def release(id_: str) -> None:
    await increment(effects, f"{id_} released")


@app.workflow
async def listen(id_: str, has_undo: bool) -> None:
    await step(reserve, id_, undo=release if has_undo else None)  # After an undo, a retry is refused.
    word = ""
    while word != "finish":
        word = await receive(told)
        if word == "park":
            raise KeyError(word)
        await step(obey, id_, word)


class History(NamedTuple):
    id: str
    queue: Queue | None
    priority: int
    after_s: float
    timeout_s: float | None
    has_undo: bool
    commands: list[str]


def generate(chance: random.Random, id_: str, length: int) -> History:
    return History(
        id=id_,
        queue=chance.choice(QUEUES),
        priority=chance.randint(-9, 9),
        after_s=chance.choice([0, 0, 0.01, 3600]),
        timeout_s=chance.choice([None, 3600]),
        has_undo=chance.choice([False, True]),
        commands=["start", *chance.choices(COMMANDS, k=length)],
    )


async def send(history: History, command: str) -> None:
    if command in SIGNALS:
        await listen.handle(history.id).signal(told, command)
    elif command in {"start", "replace"}:
        options = partial(
            listen.options,
            id=history.id,
            after_s=history.after_s,
            timeout_s=history.timeout_s,
            attributes={"history": history.id},
            unique=command == "replace",
        )
        if history.queue is not None:
            options = partial(options, queue=history.queue, key=history.id, priority=history.priority)
        await options().start(history.id, history.has_undo)
    else:
        await getattr(listen.handle(history.id), command)()


async def is_at_rest(history: History) -> bool:
    run = await listen._definition.runs().read(f"listen/{history.id}")
    if run.status is Status.SCHEDULED:
        return history.after_s > 1
    return (run.is_settled or bool(run.wait.signals)) and not run.ownership.owner


async def play(history: History) -> list[object]:
    observed: list[object] = []
    for command in history.commands:
        try:
            await send(history, command)
        except CoterieError as error:
            observed.append(error.code)
        await until(partial(is_at_rest, history), every_s=0.05)
        [run] = await listen.find(attributes={"history": history.id})
        observed += [command, run.status, run.error, run.unread]
    return observed


async def outcome_on(engine: str, histories: list[History]) -> dict[str, object]:
    async with running(app, engine, nodes=2):
        observed = await asyncio.gather(*(play(history) for history in histories))
        outcome: dict[str, object] = {item.key: item.value async for item in effects.scan()}
        for history, each in zip(histories, observed, strict=True):
            outcome[history.id] = each
        storage = listen._definition.runs().storage
        for status in Status:
            outcome[status] = (await storage.count(Filter(statuses=(status,))))["listen", status]
        for queue in app.declared(Queue):
            outcome[queue] = await storage.slots(queue)
    return outcome


@few_or_all("length", 5, 40)
async def test_histories_end_alike(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, length: int
) -> None:
    # Suspend a run as soon as it waits for a signal, so that its record shows that it is at rest.
    monkeypatch.setattr("coterie._core.worker.capacity._MAX_SIGNAL_WATCHES", 0)
    chance = random.Random(SEED)
    histories = [generate(chance, f"run-{number}", length) for number in range(50)]
    expected = await outcome_on(f"sqlite:///{tmp_path}/engine.db", histories)
    assert await outcome_on(postgres_url, histories) == expected
    assert sum(bool(expected[status]) for status in Status) >= 4, "the histories end in several ways"
