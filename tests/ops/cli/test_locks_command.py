"""`coterie locks` beside a process that holds and waits: what is shown, what is named, what is taken away."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from commands import coterie

pytestmark = pytest.mark.ci

PROGRAM = """
import asyncio

from coterie import App

app = App("depot")


async def grab(first: str, second: str) -> None:
    async with app.lock(first):
        await asyncio.sleep(0.2)
        async with app.lock(second, wait_s=None):
            pass


async def follow() -> None:
    lease = await app.election("boss").acquire()
    print("leads", flush=True)
    print("lost:", await lease.wait_lost(), flush=True)


async def main() -> None:
    async with app.connect():
        tasks = [
            asyncio.create_task(grab("x", "y"), name="one"),
            asyncio.create_task(grab("y", "x"), name="other"),
            asyncio.create_task(follow(), name="leader"),
        ]
        await asyncio.gather(*tasks)


if __name__ == "__main__":
    asyncio.run(main())
"""


class Depot:
    """A folder with a program, and a process of it that is stuck."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "depot.py").write_text(PROGRAM)
        self.process = subprocess.Popen(
            [sys.executable, "depot.py"], cwd=folder, stdout=subprocess.PIPE, text=True
        )
        assert self.line() == "leads"

    def line(self) -> str:
        assert self.process.stdout
        return self.process.stdout.readline().rstrip("\n")

    def coterie(self, *words: str) -> tuple[int, str, str]:
        return coterie(*words, cwd=self.folder)

    def facts(self) -> dict[str, Any]:
        code, out, err = self.coterie("locks", "depot.py", "--json")
        assert code in {0, 1}, err
        found: dict[str, Any] = json.loads(out)
        assert bool(found["deadlocks"]) == (code == 1)
        return found


@pytest.fixture
def depot(tmp_path: Path) -> Iterator[Depot]:
    depot = Depot(tmp_path)
    yield depot
    depot.process.kill()
    depot.process.communicate()


def test_the_locks_command_lists_locks_names_a_deadlock_and_force_releases(depot: Depot) -> None:
    while not (facts := depot.facts())["deadlocks"]:
        pass
    locks = {(each["kind"], each["name"]): each for each in facts["locks"]}
    assert set(locks) == {("lock", "x"), ("lock", "y"), ("election", "boss")}
    (holder,), (waiter,) = locks["lock", "x"]["holders"], locks["lock", "x"]["waiters"]
    assert (holder["task"], waiter["task"], waiter["waits_for"]) == ("one", "other", [holder["token"]])
    assert waiter["token"] > holder["token"]
    assert 0 <= waiter["age_s"] <= holder["age_s"] < 60
    (deadlock,) = facts["deadlocks"]
    assert "other on caller, which waits for the lock 'x', held by one on caller" in deadlock

    code, out, _ = depot.coterie("locks", "depot.py")
    assert code == 1
    assert out.split("\n")[0].split()[:7] == ["kind", "name", "state", "token", "node", "task", "age"]
    assert "deadlock: one on caller waits for the lock 'y'" in out

    code, _, err = depot.coterie("locks", "release", "depot.py", "boss", "--kind", "election")
    assert code == 2
    assert "may keep working" in err
    assert "--force" in err
    code, out, err = depot.coterie("locks", "release", "depot.py", "boss", "--kind", "election", "--force")
    assert (code, "was taken from leader on caller" in out, "warning" in err) == (0, True, True)
    assert depot.line() == "lost: it was released by force, or a failover lost it"
    code, _, err = depot.coterie("locks", "release", "depot.py", "nothing", "--force", "--json")
    assert code == 1


def test_locks_list_reports_that_no_lock_is_held(tmp_path: Path) -> None:
    (tmp_path / "depot.py").write_text(PROGRAM)
    ran = coterie("locks", "list", "depot.py", cwd=tmp_path)
    assert (ran.returncode, ran.stdout) == (0, "No locks are held.\n")
