"""`coterie up` runs its nodes on real engines, which the lab has started."""

import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import pytest
from process_harness import SAMPLE, Coterie, alive, command
from servers import fresh_name, shared

pytestmark = pytest.mark.nightly

Start = Callable[..., Coterie]


def url_of(server: str) -> str:
    cluster = shared(server)
    return f"{cluster.url}?{cluster.driver.namespace}={fresh_name('up')}"


def count(node: dict[str, Any], key: str) -> int:
    """Count on, again and again while the engine has no leader; what failed may have been counted."""
    for _ in range(200):
        answer = httpx.post(f"{node['http']}/Work/count", json={"key": key}, timeout=None, verify=False)
        if answer.status_code not in {502, 503}:
            break
        time.sleep(0.05)
    return int(answer.raise_for_status().json())


@pytest.mark.servers
@pytest.mark.parametrize(
    ("option", "server"),
    [("--store", "redis"), *(("--engine", name) for name in ("etcd", "postgres", "zookeeper", "consul"))],
)
def test_nodes_share_their_state_on_a_real_engine(start: Start, option: str, server: str) -> None:
    up = start("up", str(SAMPLE), "--http", "127.0.0.1:0", "--json", "--nodes", "2", option, url_of(server))
    nodes = [up.wait_event("ready") for _ in range(2)]
    assert [count(node, "k") for node in nodes] == [1, 2]
    up.signal(signal.SIGTERM)
    assert up.wait() == 0
    assert not any(alive(node["pid"]) for node in nodes)


def test_the_bare_name_of_an_engine_is_refused(tmp_path: Path) -> None:
    told = command("up", str(SAMPLE), "--engine", "etcd", folder=tmp_path)
    assert told.returncode == 2
    assert "engine must be a URL, got 'etcd'" in told.stderr


@pytest.mark.servers("redis")
def test_an_app_that_asks_for_more_than_the_engine_keeps_is_refused_once(tmp_path: Path) -> None:
    program = tmp_path / "bank.py"
    program.write_text(
        "from coterie import App\nfrom coterie._core.ports import Durability\napp = App('bank')\n"
        "app.map('ledger', int, durability=Durability.MACHINE_LOSS)\n"
    )
    told = command("up", str(program), "--engine", url_of("redis"), folder=tmp_path)
    assert told.returncode == 2
    assert told.stderr.count("the map 'ledger' of the app 'bank' needs writes that survive machine loss") == 1
    assert "those of the engine 'redis' survive only power loss" in told.stderr
    assert "etcd with three members or more" in told.stderr
    assert "postgres with a majority" in told.stderr
