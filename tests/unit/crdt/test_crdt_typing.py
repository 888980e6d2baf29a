"""Both type checkers accept programs with mergeable types, and report exactly the lines that are wrong."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import five_programs as five
import pytest

from coterie.testing import Cluster

PROGRAM = """\
from typing import assert_type
from five import Checkout
from coterie import App
from coterie.crdt import AddWinsSet, PNCounter, MultiValue, Record, Register

class Hour(Record):
    parts: PNCounter
    hottest: Register[float]
    owner: MultiValue[str]

app = App("shop")
carts = app.map("carts", AddWinsSet[str], consistency="eventual")
hours = app.map("hours", Hour, consistency="causal")
app.map("plain", int, consistency="eventual")  # wrong

def note(hour: Hour) -> None:
    hour.hottest.set(max(81.5, hour.hottest.value or 0))
    assert_type(hour.hottest.value, float | None)
    assert_type(hour.owner.values, list[str])
    hour.hottest.set("hot")  # wrong
    hour.parts.value = 1  # wrong
    hour.prats.add()  # wrong

async def fill(user: str) -> bool:
    assert_type(await hours.update(user, note), Hour)
    await carts.update(user, lambda cart: cart.add("apple", "pear"))
    await carts.update(user, lambda cart: cart.add(1))  # wrong
    await carts.update(user, note)  # wrong
    carts.update(user, lambda cart: cart.clear())  # wrong
    await app.client(Checkout).for_key(user).add(1)  # wrong
    return "apple" in await carts.get(user) and await carts.get(user) == {"apple"}

def remind(checkout: Checkout) -> None:
    checkout.remind(checkout.expire, "soon", after_s=1)  # wrong

def extend(cart: AddWinsSet[str]) -> None:
    cart |= {"fig"}
"""


@pytest.mark.parametrize("checker", [["mypy", "--strict"], ["basedpyright", "--pythonpath", sys.executable]])
def test_exactly_the_wrong_lines_are_reported(checker: list[str], tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    (tmp_path / "five.py").write_text(Path(five.__file__).read_text())
    (tmp_path / "pyrightconfig.json").write_text('{"typeCheckingMode": "strict"}')
    command = [sys.executable, "-m", *checker, "shop.py", "five.py"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    reported = {int(line) for line in re.findall(r"shop\.py:(\d+):.* error:", output)}
    assert reported == {n for n, line in enumerate(PROGRAM.splitlines(), 1) if "# wrong" in line}, output
    assert not re.search(r"five\.py:.* error:", output), output


async def test_the_five_programs_run() -> None:
    async with Cluster(five.app, nodes=2):
        assert await five.fill("ann")
        await five.comments.put("1", five.Comment("why?"))
        await five.answer("2", "1", "because")
        assert await five.comments.get("2") == five.Comment("because", "1")
        assert await five.buy("ann") == 1
        await five.place("ann", "7", 3)
        assert (await five.credit.get("ann"), await five.orders.get("ann/7")) == (-3, "new")
        await five.measure()
        assert (await five.hours.get("hall-7/2026-12-17T18")).hottest == 81.5
