"""`coterie topics`: what it shows, and dead letters that are handled after all."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from commands import coterie

from coterie import StrongMap
from coterie._core.node.target import load_app
from coterie.events import Subscription, Topic
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly

POSTS = ("news_for_commands.py", "posts")
PROGRAM = """
from pathlib import Path

from coterie import App, Retry
from coterie.events import Topic

app = App("news")
posts = Topic(app, "posts", str, partitions=2)
read = app.map("read", int)

@posts.subscribe(group="readers", retry=Retry(attempts=1))
async def handle(post: str) -> None:
    if post.startswith("bad") and not Path("mended").exists():
        raise ValueError("cannot read this")
    await read.update(post, lambda n: n + 1, default=0)

@posts.subscribe(group="others")
async def other(post: str) -> None:
    await read.update("others", lambda n: n + 1, default=0)
"""


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "news_for_commands.py").write_text(PROGRAM)
    Path(".coterie").mkdir()

    def run(*words: str, fails: bool = False) -> Any:
        code, out, err = coterie("topics", *words)
        assert bool(code) == fails, out + err
        return err if fails else out

    return run


def work(met: Callable[[dict[str, int]], bool], dead: int = 0) -> None:
    """Run a node until what the handlers have counted is enough."""
    app = load_app("news_for_commands.py")

    async def main() -> None:
        async with Cluster(app, nodes=1, engine="sqlite:///.coterie/news.db"), asyncio.timeout(60):
            while not met({item.key: item.value async for item in app.declared(StrongMap)["read"].scan()}):
                await asyncio.sleep(0.01)
            while any([await each.lag() for each in app.declared(Subscription).values()]):
                await asyncio.sleep(0.05)
            async with (
                app.declared(Topic)["posts"].dead_letters._binding().tail.reader("earliest") as letters
            ):
                for _ in range(dead):
                    await letters.next()

    asyncio.run(main())


def listed(run: Any) -> Any:
    return json.loads(run(*POSTS, "--interval", "0", "--json"))["topics"][0]


def tailed(run: Any, *words: str) -> list[str]:
    lines = run("tail", *POSTS, "--no-follow", "--json", *words).splitlines()
    return [json.loads(line)["value"] for line in lines]


def test_the_topics_command_shows_lag_tails_and_replays(run: Any) -> None:
    for post in ("one", "two", "three"):
        run("publish", *POSTS, json.dumps(post), "--key", "k")
    assert tailed(run, "--from", "1h") == ["one", "two", "three"]
    assert tailed(run, "--from", "1.5h") == ["one", "two", "three"]
    assert tailed(run, "--from", "1", "--limit", "1") == ["two"]
    assert tailed(run, "--from", "earliest", "--key", "other") == tailed(run, "--from", "2999-01-01") == []
    for group in listed(run)["groups"]:
        assert sorted(each["lag"] for each in group["partitions"]) == [0, 3]
        assert group["oldest_s"] > 0
    replay = ("replay", *POSTS, "--group", "readers", "--from")
    run(*replay, "2", "--yes")  # The group has not begun, and must skip nothing.
    work(lambda read: read == {"one": 1, "two": 1, "three": 1, "others": 3})
    assert "--yes" in run(*replay, "earliest", fails=True)
    assert "would handle 3 events" in run(*replay, "earliest", "--dry-run")
    assert [(each["lag"], each["oldest_s"]) for each in listed(run)["groups"]] == [(0, None)] * 2
    run(*replay, "1", "--yes")
    assert [each["lag"] for each in listed(run)["groups"]] == [0, 2]
    work(lambda read: read == {"one": 1, "two": 2, "three": 2, "others": 3})
    assert "readers 1 3 3 0 - none" in " ".join(run(*POSTS, "--interval", "0").split())
    assert "10m" in run(*replay, "yesterday", fails=True)
    assert "partitions 0 to 1" in run(*replay, "0", "--partition", "2", fails=True)
    assert "did you mean readers" in run("replay", *POSTS, "--group", "reader", "--from", "0", fails=True)


def test_dead_letters_are_shown_and_resolved_once(run: Any) -> None:
    for post in ("bad", "bad", "bad too"):
        run("publish", *POSTS, json.dumps(post), "--id", post, "--key", "k")
    work(lambda read: read.get("others") == 2, dead=2)
    assert listed(run)["dead_letters"] == 2
    first, second = json.loads(run("dead-letters", "show", *POSTS, "--json"))["dead_letters"]
    assert (first["value"], first["group"], first["attempts"]) == ("bad", "readers", 1)
    assert "ValueError: cannot read this" in run("dead-letters", "show", *POSTS)
    assert "in handle" in run("dead-letters", "show", *POSTS, first["id"])
    assert "--all" in run("dead-letters", "drop", *POSTS, fails=True)
    assert "9:9" in run("dead-letters", "drop", *POSTS, first["id"], "9:9", fails=True)
    assert run("dead-letters", "drop", *POSTS, "--all", "--group", "others") == "Dead letters dropped: 0.\n"
    assert run("dead-letters", "drop", *POSTS, second["id"]) == "Dead letters dropped: 1.\n"
    Path("mended").touch()
    assert run("dead-letters", "replay", *POSTS, "--all") == "Dead letters sent to their groups again: 1.\n"
    assert run("dead-letters", "replay", *POSTS, "--all") == "Dead letters sent to their groups again: 0.\n"
    work(lambda read: read == {"bad": 1, "others": 2})
    assert listed(run)["dead_letters"] == 0
    assert tailed(run, "--from", "earliest") == ["bad", "bad too"]
