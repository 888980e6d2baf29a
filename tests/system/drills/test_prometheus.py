"""A real Prometheus scrapes a real node, and the shipped rules fire. Only their waits are shortened."""

import asyncio
import re
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

import httpx
import pytest
from lab.servers.network import reserve_port
from on_call import ALERTS
from requirements import program
from virtual import until

from coterie import App, Node, NodeConfig
from coterie._ops.admin.queues import pause_queue
from coterie._ops.doctor import diagnosis

pytestmark = pytest.mark.nightly

CONFIGURATION = """
global: {{scrape_interval: 1s, evaluation_interval: 1s}}
rule_files: [alerts.yml]
scrape_configs: [{{job_name: shop, static_configs: [{{targets: ["{target}"]}}]}}]
"""


async def test_findings_and_their_absence_fire_alerts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnosis, "LAG_S", 0.0)
    app = App("shop")
    app.queue("mail")

    @app.task(queue=app.queue("invoices"))
    async def invoice() -> None: ...

    node = Node(app, NodeConfig(engine=f"sqlite:///{tmp_path}/a.db", http="127.0.0.1:0", queues="default"))
    await node.start()
    await invoice.start()
    await pause_queue(node.runtime, "mail")
    (tmp_path / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 2s", ALERTS.read_text()))
    (tmp_path / "prometheus.yml").write_text(
        CONFIGURATION.format(target=node.http_address.partition("//")[2])
    )
    reserved: list[socket.socket] = []
    address = f"127.0.0.1:{reserve_port(reserved)}"

    async def fire(*expected: tuple[str, str | None, str]) -> bool:
        async with httpx.AsyncClient(trust_env=False) as http:
            with suppress(httpx.HTTPError, ValueError):
                found = (await http.get(f"http://{address}/api/v1/alerts")).json()["data"]["alerts"]
                labels = [each["labels"] for each in found if each["state"] == "firing"]
                return set(expected) <= {
                    (one["alertname"], one.get("check"), one["severity"]) for one in labels
                }
        return False

    words = (
        program("prometheus"),
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        f"--web.listen-address={address}",
    )
    server = await asyncio.create_subprocess_exec(*words, cwd=tmp_path, stderr=subprocess.DEVNULL)
    try:
        urgent = "CoterieUrgentFinding", "queue_unserved", "critical"
        await until(lambda: fire(urgent, ("CoterieFinding", "queue_paused", "warning")), 60)
        await node.close()
        await until(lambda: fire(("CoterieFindingsAbsent", None, "critical")), 60)
    finally:
        await node.close()
        server.kill()
        await server.wait()
        reserved[0].close()
