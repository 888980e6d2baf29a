"""Two versions of an actor side by side: no call, field or reminder is lost."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest
from actor_kit import ActorCluster, outcomes, virtual

from coterie import App, StrongMap
from coterie.actors import Actor, actor
from coterie.actors.admin import reminders
from coterie.errors import NotFound, Outcome
from coterie.services import client

pytestmark = pytest.mark.ci


@dataclass
class OldLine:
    count: int = 0


@dataclass
class NewLine:
    count: int = 0
    note: str = ""


class Old(Actor[OldLine]):
    async def add(self, line: OldLine) -> None:
        self.state.count += line.count


class New(Actor[NewLine]):
    async def add(self, line: NewLine, times: int = 1) -> None:
        self.state.count += line.count * times
        self.state.note += line.note

    async def annotate(self, note: str) -> None:
        self.state.note = note
        self.remind(self.add, NewLine(10), after_s=70)
        self.remind(self._shout, after_s=80)

    async def _shout(self) -> None:
        self.state.note += "!"


class Mixed(ActorCluster):
    """A new node and an old one. The plan puts `line` on the old one."""

    def __init__(self) -> None:
        self.old, self.new = App("lines"), App("lines")
        actor(self.old, name="Line")(Old)
        actor(self.new, name="Line")(New)
        super().__init__(self.new, lease_s=10)

    async def __aenter__(self) -> Any:
        await super().__aenter__()
        self.app = self.old
        await self.add()
        await self.balanced()
        self.line = client(self.new, New).for_key(await self.key_on(1))
        return self

    async def state(self) -> Any:
        return await self.new.declared(StrongMap)["Line"].get(self.line.key)


@pytest.mark.parametrize(
    ("arguments", "state", "moved"),
    [
        ((NewLine(1),), NewLine(5), 0),
        ((NewLine(1), 2), NewLine(10), 1),
        ((NewLine(1, "x"),), NewLine(5, "xxxxx"), 1),
    ],
)
@virtual
async def test_a_partition_moves_only_if_a_call_needs_the_new_version(
    arguments: Any, state: NewLine, moved: int
) -> None:
    async with Mixed() as c:
        await asyncio.gather(*(c.line.add(*arguments) for _ in range(5)))
        assert await c.state() == state
        assert {node.partitions for node in (await c.placement()).nodes} == {32 + moved, 32 - moved}
        assert (await c.show(c.line.key)).node == c.nodes[1 - moved].name


@virtual
async def test_new_methods_fields_and_reminders_work_beside_an_old_node() -> None:
    async with Mixed() as c:
        assert await outcomes(c.line.annotate("gift")) == [None]
        await asyncio.sleep(75)
        found = await c.show(c.line.key)
        assert (found.node, found.active) == (c.nodes[1].name, True)  # The pin has expired.
        assert await c.state() == NewLine(10, "gift")
        await asyncio.sleep(7)
        assert await c.state() == NewLine(10, "gift!")


@virtual
async def test_without_a_new_node_a_call_is_refused_and_a_reminder_is_kept() -> None:
    async with Mixed() as c:
        await c.line.annotate("gift")
        await c.nodes[0].drain()
        await asyncio.sleep(85)
        [error] = await outcomes(c.line.annotate("x"))
        assert (type(error), error.outcome) == (NotFound, Outcome.NOT_APPLIED)
        [kept] = await reminders(c.nodes[1].runtime, failing=True)
        assert (kept.name, kept.error) == ("_shout", "NotFound")
