"""`Cluster.started`: how a test asserts that a task was started."""

from coterie import App
from coterie.testing import Cluster

app = App("starting")


@app.task
async def mail(text: str, copies: int = 1) -> None: ...


@app.task
async def mail_all() -> None:
    await mail.start("from a task")


async def test_started_returns_the_arguments_of_runs_in_every_state() -> None:
    large = "x" * 100_000
    async with Cluster(app, nodes=1) as cluster:
        assert await cluster.started(mail) == []
        await mail(large, copies=2)
        await mail.options(id="a/b/", after_s=3600).start("later")
        await mail_all()
        assert await cluster.started(mail) == [
            {"text": large, "copies": 2},
            {"text": "later", "copies": 1},
            {"text": "from a task", "copies": 1},
        ]
        assert await cluster.started(mail_all) == [{}]
