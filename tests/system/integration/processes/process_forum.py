"""Eventual and causal maps behind HTTP, for real partitions."""

from coterie import App
from coterie.replicated import AddWinsSet, CausalMap, EventualMap, Register
from coterie.services import service

app = App("forum")
posts = CausalMap(app, "posts", Register[int], wait_s=0.1)
SETS = {name: EventualMap(app, name, AddWinsSet[int]) for name in ("tags", "labels")}


@service(app)
class Forum:
    async def write(self, key: str, value: int, after: str) -> tuple[None, str]:
        return None, (await posts.update(key, lambda post: post.set(value), after=after)).token

    async def read(self, key: str, after: str) -> tuple[int | None, str]:
        post, token = await posts.get(key, after=after)
        return post.value, token

    async def add(self, name: str, value: int) -> None:
        await SETS[name].update(str(value % 4), lambda tags: tags.add(value))

    async def remove(self, name: str, value: int) -> bool:
        """Return whether the removal has seen the element."""
        found = []

        def remove(tags: AddWinsSet[int]) -> None:
            found.append(value in tags)
            tags.remove(value)

        await SETS[name].update(str(value % 4), remove)
        return found[-1]

    async def elements(self, name: str) -> list[int]:
        return sorted([each for key in "0123" for each in await SETS[name].get(key)])
