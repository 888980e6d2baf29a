"""Eventual maps in real processes: `kill -9`, and a restart while the engine is down."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
from process_harness import PATIENCE_S, Coterie, eventually

from coterie.testing import lab

pytestmark = pytest.mark.servers

PROGRAM = """
from coterie import AddWinsSet, App

app = App("shop")
carts = app.map("carts", AddWinsSet[str], consistency="eventual")
reviews = app.map("reviews", AddWinsSet[str], consistency="causal")
stock = app.map("stock", int)

@app.service
class Shop:
    async def add(self, items: list[str]) -> list[str]:
        return sorted(await carts.update("ann", lambda cart: cart.add(*items)))

    async def review(self) -> None:
        await reviews.put("apple", ["sour"])

    async def restock(self) -> None:
        await stock.put("apple", 1)
"""


@pytest.mark.engines
@pytest.mark.parametrize("engine", ["postgres", "etcd", "redis", "nats"])
async def test_nodes_restart_and_converge_while_the_engine_is_down(
    engine: str, start: Callable[..., Coterie], tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    nodes: dict[str, Coterie] = {}
    urls: dict[str, str] = {}

    def restart(name: str) -> None:
        if name in nodes:
            nodes[name].kill()
        options = ("--name", name, "--data", name, "--engine", servers.url, "--http", "127.0.0.1:0", "--json")
        environment = {"COTERIE_CLUSTER_KEY": "k" * 32, "COTERIE_TLS": "always"}
        nodes[name] = start("run", "shop.py", *options, environment=environment)
        urls[name] = nodes[name].wait_event("ready")["http"]

    def call(name: str, method: str, **arguments: object) -> httpx.Response:
        return http.post(f"{urls[name]}/Shop/{method}", json=arguments)

    def during_the_outage() -> None:
        assert call("a", "add", items=["apple"]).json() == ["apple"]
        restart("a")
        assert call("a", "add", items=[]).json() == ["apple"]
        assert call("a", "restock").status_code in {502, 503}
        assert "." in call("a", "review").headers["coterie-seen"]  # Events drop unsigned tokens.
        call("b", "add", items=["pear"]).raise_for_status()
        eventually(lambda: all(call(n, "add", items=[]).json() == ["apple", "pear"] for n in "ab"), "a merge")
        eventually(lambda: all(http.get(f"{url}/readyz").is_success for url in urls.values()), "readiness")

    def afterwards() -> None:
        eventually(lambda: call("a", "restock").is_success, "the engine")
        eventually(lambda: "\ncoterie_members 2" in http.get(f"{urls['a']}/metrics").text, "both members")
        assert "Traceback" not in nodes["a"].stderr

    with httpx.Client(timeout=PATIENCE_S, verify=False, trust_env=False) as http:
        async with lab.start(engine, members=1) as servers:
            for name in "ab":
                await asyncio.to_thread(restart, name)
            await servers.kill(0)
            await asyncio.to_thread(during_the_outage)
            await servers.restart(0)
            await asyncio.to_thread(afterwards)
            for node in nodes.values():
                node.kill()
