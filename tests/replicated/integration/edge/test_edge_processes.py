"""Real processes over wss: an edge starts alone, survives kill -9 on both sides, and opens no port."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest
from free_ports import free_ports
from lab.servers.tls import make_certificates

pytestmark = pytest.mark.nightly

PROGRAM = """
from coterie import App
from coterie.services import service
from coterie.access import Role, grant, restrict
from coterie.replicated import EventualMap, PNCounter

app = App("plant")
SENSOR = grant(app, Role("sensor", "coterie:edge"), to=["service:hall-7", "cert:localhost"])
hours = restrict(app, EventualMap(app, "hours", PNCounter), read=SENSOR, write=SENSOR)

@service(app)
class Hall:
    async def add(self) -> int:
        return (await hours.update("hall-7/now", lambda parts: parts.add())).value
"""
COTERIE = (sys.executable, "-m", "coterie")


def test_an_edge_syncs_over_wss(tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("e")  # Short enough for a Unix socket.
    made = asyncio.run(make_certificates(folder, []))
    port = free_ports()
    (folder / "plant.py").write_text(PROGRAM)
    (folder / "both.pem").write_text(made.certificate.read_text() + made.key.read_text())
    tls = 'certificate = "member.pem"\nprivate_key = "member.key"\nclient_ca = "ca.pem"'
    (folder / "coterie.toml").write_text(f"[gateway]\napi_keys = true\n{tls}")
    as_edge = f"--edge wss://localhost:{port}"

    def run(command: str) -> str:
        done = subprocess.run(
            [*COTERIE, *command.split()], cwd=folder, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def start(options: str, **environment: str) -> Any:
        command, pipe = [*COTERIE, "run", "plant.py", *options.split()], subprocess.PIPE
        process = subprocess.Popen(command, cwd=folder, env=os.environ | environment, stdout=pipe, text=True)
        stack.callback(kill, stack.enter_context(process))
        assert "is ready" in process.stdout.readline()
        return process

    def kill(process: Any) -> None:
        process.kill()
        process.wait()

    def wait_for(text: str) -> None:
        assert any(text in run(f"status plant.py {as_edge}") for _ in range(100)), text

    with ExitStack() as stack:
        key = run("security api-keys create plant.py hall-7").split()[0]
        sensor, serving = f"{as_edge} --sync hours=hall-7/", f"--http 127.0.0.1:{port} --edge-maps hours"
        edge = start(sensor, COTERIE_EDGE_TOKEN=key)
        assert run(f"services call plant.py Hall.add {as_edge}") == "1"
        assert not [each for each in psutil.Process(edge.pid).net_connections() if each.status == "LISTEN"]
        centre = start(serving)
        wait_for("CERTIFICATE_VERIFY_FAILED")
        kill(edge)
        edge = start(f"{sensor} --edge-ca ca.pem", COTERIE_EDGE_TOKEN=key)
        wait_for("pending keys 0")
        kill(centre)
        assert run(f"services call plant.py Hall.add {as_edge}") == "2"
        start(serving)
        wait_for("pending keys 0")
        assert run("services call plant.py Hall.add") == "3"
        start(f"{sensor} --name second --edge-ca ca.pem --edge-certificate both.pem")
        listings = (json.loads(run("maps edges plant.py --json")) for _ in range(100))
        expected = {"service:hall-7", "cert:localhost"}
        assert any(
            {each["principal"] for each in found if each["connected"]} == expected for found in listings
        )
        assert "hours=hall-7/" in run("maps copies plant.py")


def test_the_example_checks_itself() -> None:
    example = Path(__file__).parents[4] / "examples" / "plant.py"
    lines = subprocess.check_output([sys.executable, example], text=True).splitlines()
    assert lines[-1].startswith("hall-7: 43,200 readings")
    assert int(lines[-1].split()[3].replace(",", "")) < 43_200  # Less than a byte a reading.
