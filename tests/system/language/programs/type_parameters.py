"""Generic classes and aliases with type parameters, in every kind of declaration."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from coterie import App
from coterie.actors import Actor, actor
from coterie.errors import InvalidConfiguration
from coterie.events import Topic
from coterie.replicated import AddWinsSet, EventualMap, Record
from coterie.services import client, service
from coterie.testing import Cluster, Simulation

type Name = str
type Many[T] = list[T]
type Items[T] = AsyncIterator[T]
type Tree = dict[str, Tree]
type Tags = AddWinsSet[Name]
type Nothing = None


@dataclass
class Box[T]:
    items: Many[T] = field(default_factory=list)


class Post(Record):
    tags: Tags


type Names = Box[Name]

app = App("generic")
simulation = Simulation(app)
boxes = app.map("boxes", Names)
tags = EventualMap(app, "tags", Tags)
posts = EventualMap(app, "posts", Post)
packed = Topic(app, "packed", Names)


class Packer[T]:
    async def pack(self, items: Many[T]) -> Box[T]:
        return Box(items)

    async def unpack(self, box: Box[T]) -> Items[T]:
        for item in box.items:
            yield item

    async def rest(self) -> Nothing:
        pass


@service(app)
class NamePacker(Packer[Name]):
    pass


class Keeper[T](Actor[Box[T]]):
    async def keep(self, item: T) -> Many[T]:
        self.state.items = [item]
        return self.state.items


@actor(app)
class NameKeeper(Keeper[Name]):
    pass


@app.workflow
async def repack(box: Names) -> Many[Name]:
    return box.items


@simulation.workload(clients=1, pause_s=1)
async def user() -> None:
    packer = client(app, NamePacker)
    box = await packer.pack(["tea"])
    assert box == Box(["tea"])
    assert [item async for item in packer.unpack(box)] == ["tea"]
    assert await packer.rest() is None
    await boxes.put("a", box)
    assert await boxes.get("a") == box
    await tags.update("a", lambda each: each.add("new"))
    await posts.update("a", lambda post: post.tags.add("new"))
    await packed.publish(box)
    assert await client(app, NameKeeper).for_key("a").keep("tea") == ["tea"]
    assert await repack.run(box) == ["tea"]


async def main() -> None:
    async with Cluster(app, nodes=2):
        await user()


if __name__ == "__main__":
    asyncio.run(main())
    with pytest.raises(InvalidConfiguration, match="must not be recursive"):
        App("recursive").map("trees", Tree)
