"""A node of the previous release obeys the limits that this one gives to a key."""

from pathlib import Path

import pytest
from release_programs import Program
from virtual import until

pytestmark = pytest.mark.ci

PROGRAM = """
from coterie import App
from notes import note

app = App("crm")
syncs = app.queue("syncs", per_key=1)

@app.task(queue=syncs)
async def sync(customer: str) -> None:
    await note(customer)

if __name__ == "__main__":
    for customer in "ab":
        sync.options(key=customer).sync.start(customer)
"""


async def test_an_old_node_leaves_a_paused_key_alone(tmp_path: Path) -> None:
    old = Program(tmp_path / "crm.py", PROGRAM, old=True, COTERIE_HTTP="off")
    new = Program(tmp_path / "crm.py", PROGRAM, old=False, COTERIE_HTTP="off")
    with old.node():
        new.coterie("queues pause", "syncs", "--key=a")
        new.start_work()
        await until(lambda: old.notes() == ["b"])
        new.coterie("queues resume", "syncs", "--key=a")
        await until(lambda: old.notes() == ["b", "a"])
