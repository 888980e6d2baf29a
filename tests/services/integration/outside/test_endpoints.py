"""`coterie services endpoints` keeps its file true to the members, and never takes the last list away."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from free_ports import free_ports
from lab import servers as lab
from outside_site import TILL, Site, wait_listed
from process_harness import command, eventually
from till import app

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.node import Node, NodeConfig

pytestmark = pytest.mark.slow


def urls(file: Path) -> set[str]:
    [resource] = json.loads(file.read_text())["resources"]
    found = (each["endpoint"] for group in resource["endpoints"] for each in group["lb_endpoints"])
    return {"http://{address}:{port_value}".format_map(each["address"]["socket_address"]) for each in found}


def test_the_endpoints_file_follows_the_nodes_but_never_becomes_empty(site: Site) -> None:
    file, first = site.folder / "shop.json", site.node("a", "--release", "1")
    watcher = site.watch("--share", "1=100", "--share", "2=0")
    wait_listed(watcher, "a")
    site.node("unwanted", "--release", "2")
    with file.open() as opened:
        second = site.node("b", "--release", "1")
        wait_listed(watcher, "a", "b")
        assert urls(file) == {first, second}
        assert opened.read() != file.read_text(), "who has opened the old file reads all of the old one"
    site.nodes["a"].signal(signal.SIGTERM)
    wait_listed(watcher, "b")
    site.nodes["b"].signal(signal.SIGTERM)
    eventually(lambda: "stays as it is" in watcher.stderr, "it says that no node is left")
    assert urls(file) == {second}


def test_with_grpc_the_endpoints_file_lists_only_grpc_ports(site: Site) -> None:
    address = f"127.0.0.1:{free_ports()}"
    site.node("with", "--grpc", address)
    site.node("without")
    wait_listed(site.watch("--grpc"), "with")
    assert urls(site.folder / "shop.json") == {f"http://{address}"}


def test_invalid_options_are_refused_and_leave_the_endpoints_file_alone(site: Site) -> None:
    def refusal(*options: str, to: str = "shop.json") -> tuple[int, str]:
        done = command("services", "endpoints", TILL, "--to", to, "--json", *options, folder=site.folder)
        assert (site.folder / "shop.json").read_text() == "before"
        return done.returncode, done.stdout + done.stderr

    (site.folder / "shop.json").write_text("before")
    site.node("a", "--release", "v1.4")
    for options, to, code, told in [
        ("--watch --share 1.4=90 --share 1.5=10", "shop.json", 2, "'v1.4', which has no share"),
        ("--share v1.4=0 --share 1.5=100", "shop.json", 1, "no node takes requests"),
        ("--watch", "nowhere/shop.json", 1, "cannot be used"),
    ]:
        ended, said = refusal(*options.split(), to=to)
        assert (ended, told in said) == (code, True), said


async def test_host_names_are_resolved_and_an_unknown_one_holds_up_no_other(site: Site) -> None:
    @asynccontextmanager
    async def node(name: str) -> AsyncIterator[Node]:
        made = Node(app, NodeConfig(name=name, http="off", data=str(site.folder / ".coterie")))
        await made.start()
        try:
            yield made
        finally:
            await made.close()

    async with node("known") as known, node("unknown") as unknown:
        await unknown.runtime.block(MembershipBlock).membership.update(http="http://shop.invalid:80")
        watcher = site.watch()
        await asyncio.to_thread(wait_listed, watcher)
        await known.runtime.block(MembershipBlock).membership.update(http="http://localhost:81")
        await asyncio.to_thread(wait_listed, watcher, "known")
        assert urls(site.folder / "shop.json") == {"http://127.0.0.1:81"}
        assert "lacks shop.invalid" in watcher.stderr


@pytest.mark.servers("postgres")
async def test_the_list_outlasts_an_outage_of_the_engine(site: Site) -> None:
    async with lab.start("postgres") as engine:
        first = await asyncio.to_thread(site.node, "a", "--engine", engine.url)
        watcher = site.watch("--engine", engine.url)
        await asyncio.to_thread(wait_listed, watcher, "a")
        await engine.kill(0)
        await asyncio.to_thread(eventually, lambda: "runs again" in watcher.stderr, "it notices")
        assert urls(site.folder / "shop.json") == {first}
        await engine.restart(0)
        await asyncio.to_thread(site.node, "b", "--engine", engine.url)
        await asyncio.to_thread(wait_listed, watcher, "a", "b")
