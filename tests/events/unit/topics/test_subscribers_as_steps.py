"""A subscriber is still a function."""

from virtual import virtual

from coterie import App, step
from coterie.events import Topic
from coterie.testing import Cluster


@virtual
async def test_a_subscriber_can_be_a_step() -> None:
    app, told = App("notes"), list[str]()

    @Topic(app, "notes", str).subscribe(group="telling")
    async def tell(note: str) -> None:
        told.append(note)

    @app.workflow
    async def telling() -> None:
        await step(tell, "hello")

    async with Cluster(app, nodes=1):
        await telling()
    assert told == ["hello"]
