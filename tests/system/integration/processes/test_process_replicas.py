"""Eventual maps in real processes: `kill -9`, new disks, and a restart while the engine is down."""

import asyncio
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import httpx
import pytest
from lab import servers as lab
from process_harness import PATIENCE_S, Coterie, command, eventually

pytestmark = pytest.mark.ci

PROGRAM = """
from coterie import App
from coterie.services import service
from coterie.replicated import AddWinsSet, CausalMap, EventualMap

app = App("shop")
carts = EventualMap(app, "carts", AddWinsSet[str])
reviews = CausalMap(app, "reviews", AddWinsSet[str])
stock = app.map("stock", int)

@service(app)
class Shop:
    async def add(self, items: list[str]) -> list[str]:
        return sorted(await carts.update("ann", lambda cart: cart.add(*items)))

    async def review(self) -> str:
        return await reviews.put("apple", ["sour"])

    async def reviews(self) -> list[str]:
        return sorted((await reviews.get("apple")).value)

    async def restock(self) -> None:
        await stock.put("apple", 1)
"""


@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.parametrize("engine", ["postgres", "etcd+redis", "redis"])
async def test_nodes_restart_and_converge_while_the_engine_is_down(
    engine: str, start: Callable[..., Coterie], tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    nodes: dict[str, Coterie] = {}
    urls: dict[str, str] = {}

    def restart(name: str) -> None:
        if name in nodes:
            nodes[name].kill()
        options = ("--name", name, "--data", name, "--http", "127.0.0.1:0", "--json")
        environment = {"COTERIE_CLUSTER_KEY": "k" * 32, "COTERIE_TLS": "always"}
        environment |= zip(("COTERIE_ENGINE", "COTERIE_EVENTS"), (each.url for each in servers), strict=False)
        nodes[name] = start("run", "shop.py", *options, environment=environment)
        urls[name] = nodes[name].wait_event("ready")["http"]

    def call(name: str, method: str, **arguments: object) -> httpx.Response:
        return http.post(f"{urls[name]}/Shop/{method}", json=arguments)

    def during_the_outage() -> None:
        assert call("a", "add", items=["apple"]).json() == ["apple"]
        restart("a")
        assert call("a", "add", items=[]).json() == ["apple"]
        metrics = http.get(f"{urls['a']}/metrics").text
        assert 'coterie_replication_undelivered_changes{map="carts"} 1' in metrics
        assert float(metrics.partition('coterie_replication_lag_seconds{map="carts"}')[2].split()[0]) > 0
        assert call("a", "restock").status_code in {502, 503}
        assert call("a", "review").raise_for_status().json(), "a write returns a token without the engine"
        call("b", "add", items=["pear"]).raise_for_status()
        eventually(lambda: all(call(n, "add", items=[]).json() == ["apple", "pear"] for n in "ab"), "a merge")
        eventually(lambda: all(http.get(f"{url}/readyz").is_success for url in urls.values()), "readiness")

    def afterwards() -> None:
        eventually(lambda: call("a", "restock").is_success, "the engine")
        eventually(lambda: "\ncoterie_members 2" in http.get(f"{urls['a']}/metrics").text, "both members")
        assert "Traceback" not in nodes["a"].stderr

    with httpx.Client(timeout=PATIENCE_S, verify=False, trust_env=False) as http:
        async with AsyncExitStack() as stack:
            servers = [await stack.enter_async_context(lab.start(e, members=1)) for e in engine.split("+")]
            for name in "ab":
                await asyncio.to_thread(restart, name)
            await asyncio.gather(*(each.kill(0) for each in servers))
            await asyncio.to_thread(during_the_outage)
            await asyncio.gather(*(each.restart(0) for each in servers))
            await asyncio.to_thread(afterwards)
            for node in nodes.values():
                node.kill()


def test_nothing_is_lost_when_all_nodes_are_replaced_at_once(
    start: Callable[..., Coterie], tmp_path: Path
) -> None:
    def run(*names: str) -> dict[str, Coterie]:
        """Start nodes together, each with an empty disk. Return them by URL."""
        options = (f"--engine=sqlite:///{tmp_path}/engine.db", "--http=127.0.0.1:0", "--json")
        environment = {"COTERIE_CLUSTER_KEY": "k" * 32}
        nodes = [
            start("run", "shop.py", f"--name={name}", f"--data={name}", *options, environment=environment)
            for name in names
        ]
        return {node.wait_event("ready")["http"]: node for node in nodes}

    (tmp_path / "shop.py").write_text(PROGRAM)
    items = list[str]()
    with httpx.Client(timeout=PATIENCE_S, trust_env=False) as http:
        for url, node in run("a", "b", "c").items():
            for _ in range(20):
                items.append(f"item {len(items):02}")
                http.post(f"{url}/Shop/add", json={"items": items[-1:]}).raise_for_status()
            http.post(f"{url}/Shop/review").raise_for_status()
            node.signal(signal.SIGTERM)
            assert node.wait() == 0, node.stderr
        for url in run("d", "e", "f"):  # Their very first answers are complete.
            assert http.post(f"{url}/Shop/add", json={"items": []}).json() == items
            assert http.post(f"{url}/Shop/reviews").json() == ["sour"]


@pytest.mark.nightly
@pytest.mark.servers("postgres")
async def test_a_node_that_stops_with_undelivered_changes_fails_and_delivers_them_later(
    start: Callable[..., Coterie], tmp_path: Path
) -> None:
    def run(name: str) -> tuple[Coterie, str]:
        options = ("--name", name, "--data", name, "--engine", servers.url, "--http", "127.0.0.1:0", "--json")
        node = start("run", "shop.py", *options, environment={"COTERIE_CLUSTER_KEY": "k" * 32})
        return node, node.wait_event("ready")["http"]

    def add(url: str, *items: str) -> object:
        return http.post(f"{url}/Shop/add", json={"items": items}).json()

    def stop_during_the_outage() -> None:
        assert add(url, "apple") == ["apple"]
        node.signal(signal.SIGTERM)
        assert node.wait() != 0
        assert "have not reached the engine" in node.stderr

    def afterwards() -> None:
        (first, _), (second, other) = run("a"), run("b")
        eventually(lambda: add(other) == ["apple"], "the delivery")
        first.kill()
        second.kill()

    (tmp_path / "shop.py").write_text(PROGRAM)
    with httpx.Client(timeout=PATIENCE_S, trust_env=False) as http:
        async with lab.start("postgres", members=1) as servers:
            node, url = await asyncio.to_thread(run, "a")
            await servers.kill(0)
            await asyncio.to_thread(stop_during_the_outage)
            await servers.restart(0)
            await asyncio.to_thread(afterwards)


@pytest.mark.nightly
@pytest.mark.servers("etcd")
async def test_an_engine_without_a_log_is_refused(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    async with lab.start("etcd", members=1) as servers:
        words = ("run", "shop.py", "--engine", servers.url, "--http=off")
        environment = {"COTERIE_CLUSTER_KEY": "k" * 32}
        done = await asyncio.to_thread(command, *words, folder=tmp_path, environment=environment)
    assert (done.returncode, "etcd+postgres" in done.stderr) == (2, True), done.stderr
