"""The previous release continues runs that have failed attempts, links to children, or failed calls."""

from pathlib import Path

import pytest
from test_waits_between_releases import Program
from virtual import until

pytestmark = pytest.mark.nightly

PUBLISHER = """
from pathlib import Path
from coterie import App, Retry, receive, step
from notes import note

app = App("publisher")
approved = app.signal("approved", bool)
HOURLY = Retry(base_s=3600, longest_s=3600)

async def fail_until(cure: str) -> None:
    if not Path(cure).exists():
        raise KeyError(cure)

async def release(_: str) -> None:
    await note("release")

render = app.task(name="render", retry=HOURLY)(fail_until)

@app.workflow
async def publish() -> None:
    await step(note, "reserve", undo=release)
    await step(render, "rendered")
    await step(fail_until, "indexed", retry=HOURLY)
    await receive(approved)
    await step(fail_until, "fixed", retry=Retry(attempts=1))
    await step(note, "publish")

if __name__ == "__main__":
    for id in "12":
        publish.options(id=id).sync.start().signal(approved, True)
"""


async def test_the_old_release_continues_what_the_new_one_has_recorded(tmp_path: Path) -> None:
    old = Program(tmp_path / "publisher.py", PUBLISHER, old=True, COTERIE_HTTP="off")
    new = Program(tmp_path / "publisher.py", PUBLISHER, old=False, COTERIE_HTTP="off")
    runs = ("publish/1", "publish/2")

    def have_failed_once(number: int) -> bool:
        steps = [new.show(run)["steps"][number : number + 1] for run in runs]
        return all(each and each[0]["failed_attempts"] for each in steps)

    with new.node():
        new.start_work()
        await until(lambda: have_failed_once(1))
        (tmp_path / "rendered").touch()
        old.coterie("runs retry", "--task=render", "--yes")
        await until(lambda: have_failed_once(2))
        await until(lambda: all(old.show(run)["status"] == "waiting" for run in runs))
        assert "KeyError: 'indexed'" in new.show("publish/1")["story"]
        (tmp_path / "indexed").touch()
        old.coterie("runs retry", *runs)
        await until(lambda: all(old.show(run)["status"] == "parked" for run in runs))

    (tmp_path / "fixed").touch()
    new.coterie("runs retry", "publish/1")
    old.coterie("runs cancel", "publish/2")
    with old.node():
        await until(lambda: [new.show(run)["status"] for run in runs] == ["done", "cancelled"])
    assert sorted(new.notes()) == ["publish", "release", "reserve", "reserve"]


INDEXER = """
from pathlib import Path
from coterie import App, Retry, step
from notes import note

app = App("indexer")

async def index() -> None:
    Path("cure").read_text()

@app.workflow
async def rebuild() -> None:
    await step(note, "before")
    await step(index, retry=Retry(base_s=50, longest_s=50))
    await step(note, "after")

if __name__ == "__main__":
    rebuild.options(id="1").sync.start()
"""


async def test_the_old_release_continues_a_run_that_has_left_its_node_for_a_backoff(tmp_path: Path) -> None:
    old = Program(tmp_path / "indexer.py", INDEXER, old=True, COTERIE_HTTP="off")
    new = Program(tmp_path / "indexer.py", INDEXER, old=False, COTERIE_HTTP="off")
    with new.node():
        new.start_work()
        await until(lambda: new.show("rebuild/1")["status"] == "waiting")
    (tmp_path / "cure").touch()
    with old.node():
        await until(lambda: "after" in old.notes())
    assert old.notes() == ["before", "after"]


PACKER = """
import asyncio
from coterie import App, Retry, gather, step
from notes import note

app = App("packer")

@app.task(retry=Retry(attempts=1))
async def label() -> None:
    raise KeyError("postcode")

async def wrap() -> None:
    await asyncio.sleep(1)
    await note("wrap")

async def unwrap() -> None:
    await note("unwrap")

async def wrap_twice() -> None:
    await step(wrap, undo=unwrap)
    await step(wrap, undo=unwrap)

@app.workflow(failed="park")
async def pack() -> None:
    await gather(step(label), wrap_twice())

if __name__ == "__main__":
    pack.options(id="1").sync.start()
"""


async def test_the_old_release_undoes_a_step_that_finished_after_the_failure(tmp_path: Path) -> None:
    new = Program(tmp_path / "packer.py", PACKER, old=False, COTERIE_HTTP="off")
    with new.node():
        new.start_work()
        await until(lambda: new.show("pack/1")["status"] == "parked")
    old = Program(tmp_path / "packer.py", PACKER, old=True, COTERIE_HTTP="off")
    old.coterie("runs cancel", "pack/1")
    with old.node():
        await until(lambda: old.show("pack/1")["status"] == "cancelled")
    assert old.notes() == ["wrap", "wrap", "unwrap", "unwrap"]
