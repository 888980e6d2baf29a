"""A node of the previous release works on the new routines, and finishes runs that were set aside."""

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from commands import coterie
from core.runs.real_nodes import query
from releases import environment, python
from virtual import until

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]

PROGRAM = """
import pathlib
from coterie import App, receive, step

app = App("shop")
campaigns = app.queue("campaigns", per_key=1)
go_on = app.signal("go_on", bool)

async def record(customer: int, number: int) -> None:
    with pathlib.Path("order").open("a") as order:
        print(customer, number, file=order)

@app.workflow(queue=campaigns)
async def campaign(customer: int, number: int) -> None:
    if number == 0:
        await receive(go_on)
    await step(record, customer, number)

def start():
    for number in range(3):
        for customer in range(30):
            campaign.options(key=str(customer), id=f"{customer}-{number}").sync.start(customer, number)

def release(customers):
    for customer in customers:
        campaign.handle(f"{customer}-0").sync.signal(go_on, True)
"""


async def test_each_release_finishes_in_order_what_was_set_aside(postgres_url: str, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)

    async def call(code: str) -> None:
        command = [python(old=True), "-c", f"import shop; shop.{code}"]
        variables = environment(postgres_url)
        await asyncio.to_thread(subprocess.run, command, env=variables, cwd=tmp_path, check=True)

    @contextmanager
    def node(*, old: bool) -> Iterator[None]:
        command = [python(old=old), "-m", "coterie", "run", "shop.py", "--http=off", "--until-eof"]
        variables = environment(postgres_url)
        with subprocess.Popen(command, env=variables, cwd=tmp_path, stdin=subprocess.PIPE):
            yield

    async def wait_for(runs: int, condition: str) -> None:
        async def is_met() -> bool:
            return len(await query(postgres_url, f"SELECT 1 AS run FROM run_rows WHERE {condition}")) >= runs

        await until(is_met, 300, every_s=0.1)

    await call("start()")
    with node(old=True):
        await wait_for(30, "status = 'waiting'")
        migrated = await asyncio.to_thread(coterie, "migrate", tmp_path / "shop.py", "--engine", postgres_url)
        assert migrated.returncode == 0
        await wait_for(40, "rank >= 100")
        await call("release(range(10))")
        await wait_for(30, "status = 'done'")
    with node(old=False):
        await call("release(range(10, 20))")
        await wait_for(60, "status = 'done'")
    with node(old=True):
        await call("release(range(20, 30))")
        await wait_for(90, "status = 'done'")
    order = [line.split() for line in (tmp_path / "order").read_text().splitlines()]
    for customer in range(30):
        assert [number for each, number in order if each == str(customer)] == ["0", "1", "2"]
