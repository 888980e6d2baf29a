"""Sagas that one release has begun continue on the other, and no key acts again after its undo."""

from pathlib import Path

import pytest
from release_programs import Program
from virtual import until

pytestmark = pytest.mark.ci

SHOP = """
import asyncio
from pathlib import Path
from coterie import App, Retry, receive, step, step_key
from notes import note

app = App("shop")
go = app.signal("go", bool)
quote = app.update("quote", int, answer=int)

@app.task(name="charge")
async def take_money(id: str) -> None:
    await note(f"charge {id} {step_key()}")

@app.task
async def refund(id: str) -> None:
    await note(f"refund {id} {step_key()}")

async def ship() -> None:
    raise KeyError

@app.workflow(failed="undo")
async def order(id: str) -> None:
    await step(take_money, id, undo=refund)
    await (await receive(quote)).answer(1)
    await receive(go)
    await step(ship, retry=Retry(attempts=1))

async def book() -> None:
    await note(f"book {step_key()}")

async def unbook() -> None:
    await note(f"unbook {step_key()}")

async def buggy() -> None:
    raise ZeroDivisionError

@app.workflow
async def trip() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(step(book, undo=unbook))
        group.create_task(buggy())
    await receive(go)

if __name__ == "__main__":
    from shop import order, quote, trip
    trip.options(id="1").sync.start()
    id = str(sum(line.startswith("charge") for line in Path("notes").read_text().splitlines()))
    order.options(id=id).sync.start(id).update(quote, 1)
"""


async def test_sagas_continue_through_an_upgrade_and_its_rollback(tmp_path: Path) -> None:
    mended = SHOP.replace("raise ZeroDivisionError", "pass")
    old = Program(tmp_path / "shop.py", SHOP, old=True, COTERIE_HTTP="off")
    new = Program(tmp_path / "shop.py", mended, old=False, COTERIE_HTTP="off")
    fixed = Program(tmp_path / "shop.py", mended, old=True, COTERIE_HTTP="off")

    def keys(step: str) -> list[str]:
        return [line.split()[-1] for line in new.notes() if line.startswith(f"{step} ")]

    async def reaches(program: Program, run: str, status: str) -> None:
        await until(lambda: program.show(run)["status"] == status, within_s=20, every_s=1)

    with old.node():
        old.start_work()
        await reaches(old, "trip/1", "parked")

    with new.node():
        new.coterie("runs signal", "go", "true", "order/0")
        new.coterie("runs retry", "trip/1")
        new.start_work()
        await reaches(new, "order/0", "failed")
        await reaches(new, "trip/1", "waiting")
    assert keys("refund 0") == keys("charge 0")

    with fixed.node():
        fixed.coterie("runs signal", "go", "true", "order/1", "trip/1")
        await reaches(fixed, "order/1", "failed")
        await reaches(fixed, "trip/1", "done")
    assert len(keys("charge 1")) == len(keys("refund 1")) == 1

    [undone, booked] = keys("book")
    assert keys("unbook") == [undone] != [booked]


POST = """
import asyncio
from pathlib import Path
from coterie import App, Retry, gather, step
from notes import note

app = App("post")

async def do(what: str) -> None:
    if not Path("mended").exists():
        raise KeyError(what)
    await note(what)

async def check(id: str) -> None:
    await do(f"check {id}")

@app.workflow
async def notify(id: str) -> None:
    await step(do, f"send {id}", retry=Retry(attempts=1))

async def late(id: str) -> None:
    async def notify_later() -> None:
        await asyncio.sleep(1)
        await step(notify, id)

    await gather(step(check, id, retry=Retry(attempts=1)), notify_later())

fails = app.workflow(name="fails")(late)
parks = app.workflow(name="parks", failed="park")(late)

if __name__ == "__main__":
    from post import fails, parks
    fails.options(id="1").sync.start("fails")
    parks.options(id="1").sync.start("parks")
"""


async def test_a_rollback_continues_a_retried_run_that_has_yet_to_reach_its_child(tmp_path: Path) -> None:
    old = Program(tmp_path / "post.py", POST, old=True, COTERIE_HTTP="off")
    new = Program(tmp_path / "post.py", POST, old=False, COTERIE_HTTP="off")

    def statuses() -> list[str]:
        return [new.show(run)["status"] for run in ("fails/1", "parks/1")]

    with new.node():
        new.start_work()
        await until(lambda: statuses() == ["failed", "parked"], within_s=30, every_s=1)
    (tmp_path / "mended").touch()
    new.coterie("runs retry", "fails/1", "parks/1")
    new.coterie("runs fork", "fails/1", "--id=fork")

    with old.node():
        await until(lambda: old.show("fails/fork")["status"] == "done", within_s=30, every_s=1)
        await until(lambda: statuses() == ["done", "done"], within_s=30, every_s=1)
    assert sorted(new.notes()) == sorted(["check fails", "send fails"] * 2 + ["check parks", "send parks"])
