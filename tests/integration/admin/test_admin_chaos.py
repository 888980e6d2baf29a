"""`coterie up --chaos`: real processes, real signals, real sockets."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest
from admin_sample import Api

from coterie.cli.faults import FaultInjector
from coterie.errors import InvalidConfiguration
from coterie.node import NodeConfig

pytestmark = pytest.mark.exhaustive

PROGRAM = str(Path(__file__).with_name("admin_sample.py"))


@pytest.mark.parametrize(
    "setting",
    [
        {"http": "0.0.0.0:8000"},
        {"listen": "10.0.0.1:0"},
        {"engine": "postgres://app:pw@db.example/shop"},
        {"events": "nats://127.0.0.1:1,10.0.0.2:1"},
        {"cluster_key": "k" * 32},
    ],
)
def test_chaos_is_refused_beyond_this_machine(setting: dict[str, Any]) -> None:
    with pytest.raises(InvalidConfiguration, match=f"development.* {min(setting)}"):
        FaultInjector("shop", [NodeConfig(**setting)])


@pytest.mark.skipif(sys.platform != "linux", reason="faults of links need Linux")
async def test_each_fault_is_real_and_ends(tmp_path: Path) -> None:
    async def start(command: str, words: str) -> asyncio.subprocess.Process:
        line = sys.executable, "-m", "coterie", *command.split(), PROGRAM, *words.split(), "--json"
        return await asyncio.create_subprocess_exec(*line, cwd=tmp_path, stdout=asyncio.subprocess.PIPE)

    async def chaos(command: str, words: str = "") -> Any:
        return json.loads((await (await start(f"lab chaos {command}", words)).communicate())[0])

    async def ready() -> Any:
        assert up.stdout is not None
        while (event := json.loads(await up.stdout.readline()))["event"] != "ready":
            pass
        return event

    async def answering(*wanted: bool) -> None:
        await api.until("nodes", lambda found: tuple(each["answers"] for each in found) == wanted)

    async def stopped(wanted: bool) -> None:
        async with asyncio.timeout(60):
            while (stat.exists() and ") T " in stat.read_text()) != wanted:
                await asyncio.sleep(0.02)

    up = await start("up", "--chaos --zones a,b --http 127.0.0.1:0 --lease-s 60")
    try:
        first, _, third = sorted([await ready() for _ in range(3)], key=lambda event: event["node"])
        async with httpx.AsyncClient(base_url=first["http"], timeout=60) as http:
            api = Api(http)
            assert (await api("about"))["chaos"]
            assert "zone:b" in (await api.post("kill_node", node="desk-9")).text
            assert "<= 600" in (await api.post("pause_node", node="desk-2", for_s=601)).text

            await chaos("partition", "zone:b --for 10m")
            await answering(True, False, True)
            await api("heal")
            await api("slow_link", side="desk-1", other="desk-3", delay_s=1, for_s=600)
            await answering(True, True, False)
            await api("heal", node="desk-3")
            await api("partition", side="desk-1", for_s=1)
            await api.until("faults", lambda found: not any(each["active"] for each in found))
            await answering(True, True, True)

            await chaos("kill", "desk-1")
            again = await ready()
            assert (again["console"], again["pid"] != first["pid"]) == (first["console"], True)

            stat = Path(f"/proc/{third['pid']}/stat")
            await api("pause_node", node="desk-3", for_s=600)
            await stopped(True)
            assert [each["kind"] for each in (await chaos("heal"))["faults"]] == ["pause"]
            await stopped(False)

            await api("pause_node", node="desk-3", for_s=600)
            await stopped(True)
    finally:
        up.kill()
        await up.communicate()
    await stopped(False)  # Even without its supervisor.
    assert (await chaos("list"))["error"]["code"] == "not_found"
