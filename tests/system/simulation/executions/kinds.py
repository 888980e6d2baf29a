"""How a program runs as each kind of execution, and how one learns that it has ended.

A kind declares what it needs on a stage, and returns what runs one trial from outside the cluster.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec import Struct

from coterie import CoterieError, StrongMap, step
from coterie._core.kernel.runtime import Runtime
from coterie.actors import Actor, actor
from coterie.actors.admin import reminders
from coterie.errors import DeadlineExceeded, Overloaded, Unavailable
from coterie.events import Event, Topic
from coterie.services import client, idempotency_key, idempotent, service

from .faults import TRIAL, Trial
from .interpreter import Declined, Stage
from .oracle import DECLINED


class Ending(NamedTuple):
    """The result of an execution, or the error for which it has stopped."""

    result: int | str | None = None
    error: str = ""


type Runner = Callable[[Trial, Runtime], Awaitable[Ending]]


async def persist[T](call: Callable[[], Awaitable[T]], key: str) -> T:
    """Repeat a call with one key for as long as the answer is an outage, as a good client does."""
    async for _ in _polls():
        with idempotency_key(key), suppress(Unavailable, DeadlineExceeded, Overloaded):
            return await call()
    raise AssertionError


async def events_of[T](topic: Topic[T]) -> list[Event[T]]:
    """Return all that a topic has now."""
    found = []
    with suppress(TimeoutError):
        async with asyncio.timeout(0.1), aclosing(topic.read(start="earliest")) as events:
            async for event in events:
                found.append(event)  # noqa: PERF401 - the timeout ends the loop
    return found


async def _polls() -> AsyncIterator[None]:
    pause_s = 0.5
    while True:
        yield
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, 16.0)


async def _reply(call: Awaitable[int]) -> Ending:
    try:
        return Ending(await call)
    except Declined:
        return Ending(DECLINED)
    except CoterieError as error:
        return Ending(error=f"{type(error).__name__}: {error}")


async def _ask(trial: Trial, method: Callable[[str], Awaitable[int]]) -> Ending:
    token = TRIAL.set(trial)  # The client's messages meet faults, too.
    try:
        return await _reply(persist(lambda: method(trial.name), trial.name))
    finally:
        TRIAL.reset(token)


def call(stage: Stage) -> Runner:
    @service(stage.app)
    class Host:
        @idempotent
        async def run(self, name: str) -> int:
            return await stage.run(name)

    host = client(stage.app, Host)
    return lambda trial, _: _ask(trial, host.run)


def tick(stage: Stage) -> Runner:
    def declare(name: str) -> Any:
        async def job() -> None:
            await stage.run(name)

        return stage.app.every(1e7, name=name)(job)

    jobs = {name: declare(name) for name in stage.trials}

    async def run(trial: Trial, _: Runtime) -> Ending:
        job = jobs[trial.name]
        await job.trigger()
        async for _ in _polls():
            for last in (await job.history())[-1:]:
                if last.status not in {"waiting", "running"}:
                    return Ending(trial.result) if last.status == "done" else Ending(error=repr(last))
        raise AssertionError

    return run


def handler(stage: Stage, *, ordered: bool = True) -> Runner:
    orders = Topic(stage.app, "orders", str, key=str, partitions=1)

    # Without an order, a node that does not own the partition helps with what exceeds the concurrency.
    @orders.subscribe(group="host", ordered=ordered, concurrency=1000 if ordered else 32)
    async def handle(name: str) -> None:
        await stage.run(name)

    async def dead_letters() -> dict[str, str]:
        async for _ in _polls():
            if await handle.lag() == 0:
                break
        await asyncio.sleep(3)  # They go through the outbox.
        return {event.value: event.headers["error"] for event in await events_of(orders.dead_letters)}

    waiting: list[asyncio.Task[dict[str, str]]] = []

    async def run(trial: Trial, _: Runtime) -> Ending:
        await orders.publish(trial.name)
        await asyncio.sleep(0.5)
        if not waiting or waiting[-1].done():
            waiting.append(asyncio.create_task(dead_letters()))
        error = (await waiting[-1]).get(trial.name)
        return Ending(trial.result) if error is None else Ending(error=error)

    return run


def workflow_step(stage: Stage) -> Runner:
    async def work(name: str) -> int:
        return await stage.run(name)

    @stage.app.workflow
    async def host(name: str) -> int:
        return await step(work, name, key="only")

    return lambda trial, _: _reply(host.options(id=trial.name).run(trial.name))


class _Finished(Struct):
    """The state of an actor that runs the program. It changes both before and after the program's effects."""

    begun: int = 0
    results: tuple[int, ...] = ()


def _declare_host(stage: Stage) -> Any:
    @actor(stage.app)
    class Host(Actor[_Finished]):
        async def run(self, name: str) -> int:
            self.state.begun += 1
            result = await stage.run(name)
            self.state.results += (result,)
            return result

        async def run_soon(self) -> None:
            self.remind(self.run, self.key, after_s=0.01)

    return client(stage.app, Host)


async def _checked(ending: Ending, stage: Stage, trial: Trial) -> Ending:
    """Return the ending, or one that no oracle allows if the actor's state does not agree with it."""
    state = await _state(stage, trial)
    expected = _Finished(1, (ending.result,)) if isinstance(ending.result, int) else _Finished()
    return ending if state == expected else Ending(f"{ending}, but the actor has {state}")


async def _state(stage: Stage, trial: Trial) -> _Finished:
    return await stage.app.declared(StrongMap)["Host"].get(trial.name, _Finished())


def message(stage: Stage) -> Runner:
    hosts = _declare_host(stage)

    async def run(trial: Trial, _: Runtime) -> Ending:
        return await _checked(await _ask(trial, hosts.for_key(trial.name).run), stage, trial)

    return run


def reminder(stage: Stage) -> Runner:
    hosts = _declare_host(stage)

    async def run(trial: Trial, runtime: Runtime) -> Ending:
        await persist(hosts.for_key(trial.name).run_soon, trial.name)
        async for _ in _polls():
            if results := (await _state(stage, trial)).results:
                return await _checked(Ending(results[0]), stage, trial)
            for each in await reminders(runtime, "Host", failing=True, limit=1000):
                if each.key == trial.name and ("Diverged" in each.error or each.failures >= 10):
                    return await _checked(Ending(error=each.error), stage, trial)
        raise AssertionError

    return run


KINDS: dict[str, Callable[[Stage], Runner]] = {
    "call": call,
    "tick": tick,
    "handler": handler,
    "unordered": partial(handler, ordered=False),
    "step": workflow_step,
    "message": message,
    "reminder": reminder,
}
