"""On every way, a value arrives as it was sent, or its write is refused for a listed reason."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from seeds import few_or_all
from system.values.drawn_values import ANY, REASONS, Drawn, Kind, described, with_values
from virtual import simulate

from coterie import App, Retry, receive, remember, sleep, step
from coterie._core.codec import UNENCODABLE, codec_for
from coterie.actors import Actor, actor
from coterie.errors import InvalidArgument, Parked, RemoteError
from coterie.events import Topic
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

type Way = Callable[[Any], Awaitable[Any]]

ONCE = Retry(attempts=1)
ERROR = "field of an error"
"""This way cannot refuse a value."""


def check(drawn: Drawn, way: str, arrived: Any = None, refusal: Exception | None = None) -> None:
    if refusal is None:
        assert described(arrived) == described(drawn.expected), way
    else:
        assert any(re.search(REASONS[reason], str(refusal)) for reason in drawn.reasons), (way, refusal)


def generating(examples: int) -> settings:
    return settings(max_examples=examples, suppress_health_check=list(HealthCheck))


@few_or_all("types", 150, 10_000)
@pytest.mark.timeout(3600)
def test_the_codec_reads_what_it_has_written(types: int) -> None:
    @generating(types)
    @given(with_values(10))
    def run(case: tuple[Kind, list[Drawn]]) -> None:
        codec = codec_for(case[0].type)
        for drawn in case[1]:
            try:
                encoded = codec.encode(drawn.sent)
            except UNENCODABLE as refusal:
                check(drawn, "codec", refusal=refusal)
            else:
                check(drawn, "codec", codec.decode(encoded))

    run()


class Program:
    """An app that sends values of one type in every way.

    Code that produces a value takes it from `outgoing`, and code that gets one puts it into `incoming`.
    """

    def __init__(self, tp: Any) -> None:
        self.app = App("values")
        self.outgoing: Any = None
        self.incoming: Any = None
        self.ways: dict[str, Way] = {}
        self._of_tasks(tp)
        self._of_workflows(tp)
        self._of_state(tp)
        self._of_calls(tp)

    async def send(self, way: str, value: Any) -> Any:
        self.outgoing, self.incoming = value, "nothing has arrived"
        return await self.ways[way](value)

    def _through(self, send: Callable[[Any], Awaitable[Any]]) -> Way:
        async def way(value: Any) -> Any:
            await send(value)
            return self.incoming

        return way

    def _of_tasks(self, tp: Any) -> None:
        @self.app.task(retry=ONCE)
        async def take(value: tp) -> None:
            self.incoming = value

        @self.app.task(retry=ONCE)
        async def give() -> tp:
            return self.outgoing

        def produce() -> tp:
            return self.outgoing

        @self.app.task(retry=Retry(attempts=2, never=(InvalidArgument,)))
        async def keep() -> None:
            self.incoming = await remember("value", produce)
            if self.outgoing is not produce:
                self.outgoing = produce  # The next attempt must not call it.
                raise OSError("once more")

        async def mapped(value: Any) -> None:
            assert [each async for each in (await take.map([value])).results()] == [None]

        @self.app.error
        @dataclass
        class Declined(Exception):
            value: tp

        @self.app.task(retry=ONCE)
        async def decline() -> None:
            raise Declined(self.outgoing)

        async def raised(_: Any) -> Any:
            with pytest.raises(Declined) as caught:
                await decline()
            return caught.value.value

        self.ways |= {
            ERROR: raised,
            "argument": self._through(take),
            "input of a batch": self._through(mapped),
            "result": lambda _: give(),
            "remember": self._through(lambda _: keep()),
        }

    def _of_workflows(self, tp: Any) -> None:
        app = self.app
        signal, update, output = (
            app.signal("in", tp),
            app.update("ask", None, answer=tp),
            app.output("out", tp),
        )

        async def produce() -> tp:
            return self.outgoing

        @app.workflow
        async def stepping() -> None:
            value = await step(produce, key="value")
            await sleep(60)  # The run leaves its node, so the value also comes from the journal.
            self.incoming = value

        @app.workflow
        async def listening() -> None:
            self.incoming = await receive(signal)

        @app.workflow
        async def answering() -> None:
            await (await receive(update)).answer(self.outgoing)

        @app.task(retry=ONCE)
        async def streaming() -> None:
            await output.write(self.outgoing)

        async def signalled(value: Any) -> None:
            run = await listening.start()
            await run.signal(signal, value)
            await run.result()

        async def answered(_: Any) -> Any:
            return await (await answering.start()).update(update, None)

        async def streamed(_: Any) -> Any:
            run = await streaming.start()
            await run.result()
            [item] = [each async for each in run.read(output)]
            return item.value

        self.ways |= {
            "step": self._through(lambda _: stepping()),
            "signal": self._through(signalled),
            "update": answered,
            "output": streamed,
        }

    def _of_state(self, tp: Any) -> None:
        values, topic = self.app.map("values", tp), Topic(self.app, "events", tp, partitions=1)
        published = []

        async def stored(value: Any) -> Any:
            await values.put("key", value)
            return (await values.get_item("key")).value

        async def event(value: Any) -> Any:
            await topic.publish(value)
            published.append(value)
            async with aclosing(topic.read(start="earliest")) as events:
                return [(await anext(events)).value for _ in published][-1]

        self.ways |= {"map": stored, "event": event}

    def _of_calls(self, tp: Any) -> None:
        program = self

        @service(self.app)
        class Echo:
            async def take(self, value: tp) -> None:
                program.incoming = value

            async def give(self) -> tp:
                return program.outgoing

        @actor(self.app, idle_s=10)
        class Holder(Actor[list[tp]]):
            async def keep(self) -> None:
                self.state = [program.outgoing]

            async def show(self) -> None:
                [program.incoming] = self.state

        async def held(_: Any) -> None:
            await client(self.app, Holder).for_key("one").keep()
            await asyncio.sleep(60)  # The actor leaves its node, and reads its state again.
            await client(self.app, Holder).for_key("one").show()

        self.ways |= {
            "argument of a service": self._through(lambda value: client(self.app, Echo).take(value)),
            "result of a service": lambda _: client(self.app, Echo).give(),
            "state of an actor": self._through(held),
        }


@few_or_all("types", 12, 1000)
@pytest.mark.timeout(3600)
def test_a_value_arrives_on_every_way(types: int) -> None:
    @generating(types)
    @given(with_values(3))
    def run(case: tuple[Kind, list[Drawn]]) -> None:
        program = Program(case[0].type)

        async def send_all() -> None:
            async with Cluster(program.app, nodes=1):
                for drawn in case[1]:
                    for way in sorted(program.ways.keys() - {ERROR if drawn.reasons else None}):
                        try:
                            check(drawn, way, await program.send(way, drawn.sent))
                        except (InvalidArgument, Parked, RemoteError) as refusal:
                            check(drawn, way, refusal=refusal)

        simulate(send_all)

    run()


in_processes = App("values-in-processes")


@in_processes.task(process=True, retry=ONCE)
def echo(value: Any) -> Any:
    return value


@few_or_all("count", 40, 2000)
def test_a_value_returns_from_a_worker_process(count: int) -> None:
    @generating(count)
    @given(ANY.values.filter(lambda drawn: not drawn.reasons))
    def run(drawn: Drawn) -> None:
        check(drawn, "process", echo.sync(drawn.sent))
        [result] = echo.sync.map([drawn.sent]).results()
        check(drawn, "slice", result)

    with Cluster(in_processes, nodes=1, processes=1, lease_s=60).sync:
        run()
