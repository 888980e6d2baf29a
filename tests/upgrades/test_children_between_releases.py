"""A list of top-level runs is exact before the migration, and for the rows that release 0.4 has written."""

import json
from pathlib import Path

import pytest
from core.runs.real_nodes import query
from test_waits_between_releases import Program
from virtual import until

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres")]

FAMILY = """
from coterie import App, step

app = App("family")

@app.task
async def child() -> None: ...

@app.workflow
async def parent() -> None:
    await step(child)

if __name__ == "__main__":
    parent.sync.start()
"""


async def test_children_are_left_out_whichever_release_wrote_them(postgres_url: str, tmp_path: Path) -> None:
    variables = {"COTERIE_ENGINE": postgres_url, "COTERIE_HTTP": "off"}
    old = Program(tmp_path / "family.py", FAMILY, old=True, **variables)
    new = Program(tmp_path / "family.py", FAMILY, old=False, **variables)

    def tasks(*options: str) -> list[str]:
        return [run["task"] for run in json.loads(new.coterie("runs list", "--json", *options))["runs"]]

    async def add_family(program: Program, number: int) -> None:
        with program.node():
            program.start_work()
            await until(lambda: len(tasks("--status=done")) == 2 * number)
        assert tasks("--top-level") == number * ["parent"]

    await add_family(old, 1)
    await add_family(new, 2)
    new.coterie("migrate")
    await add_family(old, 3)
    await add_family(new, 4)
    assert len(await query(postgres_url, "SELECT key FROM run_rows WHERE has_parent")) == 1
