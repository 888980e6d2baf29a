"""Logs, `coterie logs errors`, `coterie logs level` and `coterie doctor` with real processes and pipes."""

import json
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
from process_harness import COTERIE, PATIENCE_S, Coterie, clean_environment, command

pytestmark = pytest.mark.nightly

PROGRAM = """
import logging
from coterie import App
from coterie.services import service

app, log = App("shop"), logging.getLogger("shop")

@service(app)
class Shop:
    async def buy(self, sku: str) -> None:
        log.debug("buying")
        raise KeyError(sku)

    async def chat(self) -> None:
        for number in range(200):
            log.warning("%d %s", number, "x " * 7500)
"""
ANY_PORT = ("--http", "127.0.0.1:0")


def buy(url: str, request: str = "r-0") -> httpx.Response:
    headers = {"x-request-id": request, "traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}
    return httpx.post(f"{url}/Shop/buy", json={"sku": "tea"}, headers=headers, timeout=PATIENCE_S)


def test_a_500_can_be_traced_to_its_traceback(start: Callable[..., Coterie], tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    (tmp_path / "coterie.toml").write_text('telemetry.log_format = "json"\nnode.lease_s = 60')
    up = start("up", "shop.py", "--nodes", "1", *ANY_PORT)
    while not (ready := re.search(r"ready +(\S+)", up.wait_line("shop-1"))):
        pass
    healthy = command("doctor", "shop.py", folder=tmp_path)
    assert (healthy.returncode, healthy.stdout) == (0, "No problems found. 1 node answered.\n")

    request = buy(ready[1]).json()["instance"].rpartition(":")[2]
    line = json.loads(up.wait_line("{"))
    assert (line["node"], line["request_id"], line["trace_id"]) == ("shop-1", request, "a" * 32)
    assert "raise KeyError(sku)" in line["traceback"]
    assert "shop=debug" in command("logs", "level", "shop.py", "shop=debug", folder=tmp_path).stdout
    buy(ready[1], "r-1")
    assert [json.loads(up.wait_line("{"))["logger"] for _ in range(2)] == ["coterie.logs", "shop"]

    shown = command("logs", "errors", "shop.py", request, folder=tmp_path).stdout
    assert "2 on shop-1" in shown
    assert "a" * 32 in shown
    assert "raise KeyError(sku)" in shown
    sick = command("doctor", "shop.py", folder=tmp_path)
    assert sick.returncode == 1
    assert f"coterie logs errors shop.py {line['error_id']}" in sick.stdout


def test_a_node_with_an_unread_log_still_answers_reports_it_and_exits(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    words, pipe = (*COTERIE, "run", "shop.py", "--json", "--lease-s", "60", *ANY_PORT), subprocess.PIPE
    with subprocess.Popen(
        words, cwd=tmp_path, env=clean_environment(tmp_path), stdout=pipe, stderr=pipe
    ) as node:
        try:
            assert node.stdout is not None
            url = json.loads(node.stdout.readline())["http"]
            assert httpx.post(f"{url}/Shop/chat", json={}, timeout=PATIENCE_S).is_success
            assert buy(url).status_code == 500
            done = command("doctor", "shop.py", "--json", "--fail-on", "critical", folder=tmp_path)
            assert [each["check"] for each in json.loads(done.stdout)["findings"]] == [
                "errors",
                "logs_dropped",
            ]
            assert done.returncode == 0
            node.terminate()
            assert node.wait(PATIENCE_S) == 0
        finally:
            node.kill()


def test_the_applications_logging_configuration_wins(start: Callable[..., Coterie], tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM + "logging.basicConfig(level=10, format='own %(message)s')")
    node = start("run", "shop.py", "--json", *ANY_PORT)
    buy(node.wait_event("ready")["http"])
    assert "own buying\nown the method Shop.buy failed with KeyError: 'tea'\nTraceback" in node.stderr
    assert node.stderr.count("Traceback") == 1


def test_a_mounted_node_logs_until_its_host_configures_logging(tmp_path: Path) -> None:
    host = """
import asyncio
async def main():
    async with app.asgi().lifespan():
        log.warning("before")
        logging.basicConfig(format="own %(message)s")
        log.warning("after")
asyncio.run(main())
"""
    environment = clean_environment(tmp_path, {"COTERIE_LOG_FORMAT": "json", "COTERIE_LEASE_S": "60"})
    done = subprocess.run(
        (sys.executable, "-c", PROGRAM + host), cwd=tmp_path, env=environment, capture_output=True, check=True
    )
    after, before = sorted(done.stderr.splitlines())
    assert (json.loads(before)["message"], after) == ("before", b"own after")


def test_the_doctor_reports_an_engine_that_is_away(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    done = command("doctor", "shop.py", "--engine", "redis://:swordfish@127.0.0.1:1", folder=tmp_path)
    assert done.returncode == 1
    assert "critical  This machine cannot reach the engine" in done.stdout
    assert "swordfish" not in done.stdout + done.stderr
