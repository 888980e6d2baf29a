"""An actor that can do a little of everything, and a cluster in virtual time to run it on."""

import asyncio
import functools
from dataclasses import dataclass, field
from typing import Any

from virtual import FaultyCluster, simulate, until

from coterie import App, StrongMap
from coterie._core.node import Node
from coterie._core.ports.store import Entry
from coterie.actors import Actor, actor, admin, group_commit, reentrant
from coterie.services import client


class Refused(Exception):
    pass


@dataclass
class Notes:
    items: list[str] = field(default_factory=list)


def virtual(test: Any) -> Any:
    """Run an async test in virtual time."""

    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> Any:
        return simulate(lambda: test(*args, **kwargs))

    return run


async def outcomes(*calls: Any) -> list[Any]:
    """Make the calls at once, and return the result or the error of each."""
    return await asyncio.gather(*calls, return_exceptions=True)


class ActorCluster(FaultyCluster):
    """Asks `fault` about every commit. It knows of the actors what operators can ask."""

    block = "/"
    news_delay_s = 0.005

    async def __aenter__(self) -> Any:
        await super().__aenter__()
        await self.balanced()
        self.writes.clear()
        self.calls.clear()
        return self

    async def placement(self) -> admin.ActorType:
        """Return what each node hosts of the app's first type of actor."""
        return (await admin.actors(self.nodes[0].runtime)).types[0]

    async def show(self, key: str) -> admin.ActorDetail:
        return await admin.actor(self.nodes[0].runtime, (await self.placement()).name, key)

    async def balanced(self, within_s: float = 5) -> None:
        async def even() -> bool:
            placement = await self.placement()
            shares = [node.partitions for node in placement.nodes]
            everywhere = len(shares) == len(self.nodes) and sum(shares) == placement.partitions
            return everywhere and max(shares) - min(shares) <= 1

        await until(even, within_s)

    async def key_on(self, index: int) -> str:
        """Return the key of an actor that lives on a node."""
        for number in range(1000):
            if (await self.show(key := f"k{number}")).node == self.nodes[index].name:
                return key
        raise AssertionError(f"node {index} has no actors")

    async def entries(self) -> tuple[Entry, ...]:
        """Return all that the Store holds."""
        return (await self.store.scan("", limit=10_000)).entries

    async def keys(self) -> list[str]:
        return [entry.key for entry in await self.entries()]

    async def call_from(self, node: Node, method: Any, *args: Any) -> Any:
        with self.on(node):
            return await method(*args)


class Pads(ActorCluster):
    """`pad(key)` is an actor. `seen` lists what its methods have done outside of Coterie."""

    def __init__(self, nodes: int = 1, codec: Any = None, **options: Any) -> None:  # noqa: C901
        app = App("notes", payload_codec=codec)
        app.error(Refused)
        self.counts = counts = app.map("counts", int)
        self.seen = seen = list[str]()
        self.broken = broken = set[str]()

        @actor(app, **options)
        class Pad(Actor[Notes]):
            @group_commit
            async def add(self, item: str, *, refuse: bool = False) -> list[str]:
                self.state.items.append(item)
                if refuse or item in broken:
                    self.remind(self._ring, "never", after_s=0)
                    raise Refused(item)
                return self.state.items

            async def read(self) -> list[str]:
                return self.state.items

            @reentrant
            async def peek(self, change: bool = False) -> list[str]:
                self.state.items += ["peeked"] * change
                return self.state.items

            async def slow(self, item: str, seconds: float) -> None:
                before = list(self.state.items)
                seen.extend(before)
                self.state.items.append("unfinished")
                await asyncio.sleep(seconds)
                self.state.items = [*before, item]

            async def relay(self, route: list[str], last: str = "read", pause_s: float = 0) -> list[str]:
                await asyncio.sleep(pause_s)
                other = pad(route[0])
                return await (other.relay(route[1:], last) if route[1:] else getattr(other, last)())

            async def spread(self, item: str, other: str, again: bool = True) -> None:
                await counts.update(item, lambda n: n + 1, default=0)
                await pad(other).add(item)
                self.state.items.append(item)
                if again:
                    self.remind(self.spread, f"{item} again", other, False, after_s=1)

            async def later(
                self, item: str, after_s: float, every_s: float | None = None, name: str = ""
            ) -> None:
                self.remind(self._ring, item, after_s=after_s, every_s=every_s, name=name)

            async def tick(self, after_s: float, every_s: float | None = None) -> None:
                self.start_timer(self._ring, "tick", after_s=after_s, every_s=every_s)

            async def cancel(self, pause_s: float = 0) -> None:
                await asyncio.sleep(pause_s)
                self.cancel_reminder(self._ring)
                self.cancel_timer(self._ring)

            async def delete(self) -> None:
                self.delete_state()

            async def _ring(self, item: str) -> None:
                seen.append(item)
                await self.add(item)

        self.cls = Pad
        self.pad = pad = client(app, Pad).for_key
        self.saved = app.declared(StrongMap)["Pad"]
        super().__init__(app, nodes)
