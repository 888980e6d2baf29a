"""A declaration takes any form of type, not only a class."""

from typing import Literal, assert_type

from coterie import App
from coterie.events import Topic

app = App("forms")
sizes = app.map("sizes", int | None)
colours = app.map("colours", Literal["red", "green"])
amounts = Topic(app, "amounts", int | str)


async def read() -> None:
    assert_type(await colours.get("a"), Literal["red", "green"] | None)
    await sizes.put("a", None)
    await amounts.publish("many")
