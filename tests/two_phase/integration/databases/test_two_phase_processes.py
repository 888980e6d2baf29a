"""Real nodes, killed while databases wait for their decision; and what `coterie data in-doubt` shows."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import money
import pytest
from money import ALL, Accounts, Robbed, app, purse, save, saving
from test_two_phase_misuse import ended_by_hand

from coterie._ops.doctor.doctor import doctor
from coterie.errors import HeuristicOutcome
from coterie.testing import Cluster

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres"), pytest.mark.asyncio(loop_scope="module")]
PROGRAM = str(Path(money.__file__))


@asynccontextmanager
async def node(url: str, folder: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a node, and kill it at the end."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "coterie", "run", PROGRAM, "--engine", url, "--http", "off", "--lease-s", "1",
        cwd=folder, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
    )  # fmt: skip
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def test_money_is_conserved_though_nodes_are_killed(outside: Accounts, tmp_path: Path) -> None:
    async with app.connect(outside.url) as connection:
        await outside.reset()
        runs = [await saving.options(id=f"{number}").start(10, number % 3 == 0) for number in range(30)]
        seen: set[str] = set()
        for _ in range(4):
            async with node(outside.url, tmp_path):  # It dies at the first transaction that it lets prepare.
                while (prepared := await outside.prepared()) <= seen:
                    await asyncio.sleep(0)
            seen |= prepared
        async with node(outside.url, tmp_path):
            ended = await asyncio.gather(*(run.result() for run in runs), return_exceptions=True)
        assert [isinstance(each, Robbed) for each in ended] == [number % 3 == 0 for number in range(30)]
        await outside.wait_settled(connection.runtime.ports.store)
        assert [await purse.get("ada"), *await outside.cents()] == [ALL - 200, 100, 100]


@pytest.mark.nightly
async def test_a_command_lists_in_doubt_transactions(
    outside: Accounts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"sqlite:///{tmp_path}/money.db"

    async def in_doubt(*words: str) -> Any:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "coterie", "data", "in-doubt", *words, "--engine", url,
            cwd=tmp_path, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        out, _ = await process.communicate()
        return json.loads(out) if "--json" in words else out.decode()

    async with Cluster(app, nodes=1, engine=url) as cluster:
        await outside.reset()
        assert await in_doubt(PROGRAM) == "No transactions are in doubt.\n"
        with monkeypatch.context() as patch:
            ended_by_hand(outside, patch)
            with pytest.raises(HeuristicOutcome):
                await save(10)
        [stuck] = (await in_doubt(PROGRAM, "--json"))["transactions"]
        assert (stuck["name"], stuck["commit"], list(stuck["branches"])) == ("save", True, ["bank", "vault"])
        assert "'bank' has rolled it back" in await in_doubt(PROGRAM)
        findings = (await doctor(cluster.nodes[0].runtime)).findings
        assert [each.subjects for each in findings if each.check == "in_doubt"] == [(stuck["id"],)]
        assert "is forgotten" in await in_doubt("forget", PROGRAM, stuck["id"])
        for statement in (
            "BEGIN",
            "UPDATE account SET cents = 1",
            "PREPARE TRANSACTION 'coterie/money/1/bank'",
        ):
            await outside.connections[0].execute(statement)
        assert "ROLLBACK PREPARED 'coterie/money/1/bank'" in await in_doubt(PROGRAM)
        findings = (await doctor(cluster.nodes[0].runtime)).findings
        orphans = [each.subjects for each in findings if each.check == "orphaned_transaction"]
        assert orphans == [("coterie/money/1/bank",)]
        assert (await in_doubt("forget", PROGRAM, "1", "--json"))["error"]["code"] == "not_found"
        await outside.connections[0].execute("ROLLBACK PREPARED 'coterie/money/1/bank'")
