"""The files in deploy/, checked with the programs and schemas that they are written for."""

import asyncio
import json
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml
from lab.servers import linux
from lab.servers.namespaces import Namespaces
from process_harness import PATIENCE_S, Coterie
from requirements import program, require_network_namespaces

from coterie import App
from coterie._core.kernel.settings.config import DEFAULT_DRAIN_S
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).parents[4]
UNIT = (ROOT / "deploy/peers/shop@.service").read_text()
IMAGE = (ROOT / "deploy/peers/Containerfile").read_text()
MANIFESTS = list(yaml.safe_load_all((ROOT / "deploy/peers/kubernetes.yaml").read_text()))
Start = Callable[..., Coterie]


def values(text: str, keyword: str) -> list[str]:
    return re.findall(rf"^{keyword}[ =](.*)", text, re.MULTILINE)


@pytest.fixture
def host(tmp_path: Path) -> Any:
    """Run the test on a host of its own, at 10.83.0.1, with the shop and its secrets in the test's folder."""
    require_network_namespaces()
    shutil.copy(ROOT / "examples/shop.py", tmp_path)
    for name, secret in {"engine": "sqlite:///a.db", "cluster-key": "k" * 32, "http-token": "t" * 32}.items():
        (tmp_path / name).write_text(secret + "\n")
    with linux.entered(Namespaces("a").of("a")):
        yield


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_manifests_match_the_schemas_of_kubernetes() -> None:
    from kubernetes_validate import ValidationError, validate

    for manifest in MANIFESTS:
        validate(manifest, "1.37", strict=True)
    with pytest.raises(ValidationError):
        validate({**MANIFESTS[0], "spec": {**MANIFESTS[0]["spec"], "replica": 3}}, "1.37", strict=True)


async def test_the_autoscaler_scales_the_nodes_by_metrics_that_show_all_their_work() -> None:
    scaler = yaml.safe_load((ROOT / "deploy/peers/autoscaling.yaml").read_text())["spec"]
    assert scaler["scaleTargetRef"] == {
        "kind": MANIFESTS[0]["kind"],
        "name": MANIFESTS[0]["metadata"]["name"],
    }
    queued, running = re.findall(r"(\w+){job=", scaler["triggers"][0]["metadata"]["query"])
    app, may_end = App("shop"), threading.Event()

    @app.task
    def work(number: int) -> None:
        may_end.wait()

    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        node = cluster.nodes[0]

        def total(metric: str) -> float:
            return sum(s.value for f in node._metrics.collect() if f.name == metric for s in f.samples)

        await work.start_many([(number,) for number in range(node.config.threads + 5)], id=str)
        try:
            while (total(queued), total(running)) != (5, node.config.threads):
                await asyncio.sleep(0.05)
        finally:
            may_end.set()


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    def complaints(unit: str) -> str:
        path = tmp_path / "shop@8401.service"
        path.write_text(unit.replace("/opt/shop/.venv", sys.prefix))
        done = subprocess.run(
            [program("systemd-analyze"), "verify", path], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return "".join(line for line in done.stderr.splitlines() if path.name in line)

    assert not complaints(UNIT)
    assert "Killmode" in complaints(UNIT.replace("KillMode", "Killmode"))


@pytest.mark.usefixtures("host")
def test_the_command_of_the_unit_reports_that_it_is_ready(start: Start, tmp_path: Path) -> None:
    specifiers = {"%i": "8401", "%l": "host", "%d": str(tmp_path), "%S": str(tmp_path)}
    unit = re.sub(r"%\w", lambda match: specifiers[match[0]], UNIT)
    environment = dict(each.split("=") for each in values(unit, "Environment")) | {
        "NOTIFY_SOCKET": "@systemd"
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("\0systemd")
        node = start(*values(unit, "ExecStart")[0].split()[1:], environment=environment)
        assert "10.83.0.1:18401" in node.wait_line("host-8401 is ready")
        assert manager.recv(100) == b"READY=1"
    node.kill()


@pytest.mark.usefixtures("host")
def test_the_command_of_the_image_passes_the_probes_of_the_pod(start: Start, tmp_path: Path) -> None:
    for *sources, _ in (line.split() for line in values(IMAGE, "COPY") if "--from" not in line):
        assert all((ROOT / source).exists() for source in sources)
    pod = MANIFESTS[0]["spec"]["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] >= DEFAULT_DRAIN_S + 10
    [container] = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    fields = {"metadata.name": "shop-0", "status.podIP": "10.83.0.1"}
    environment = dict(each.split("=") for each in values(IMAGE, "ENV"))
    for variable in container["env"]:
        value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        environment[variable["name"]] = value.replace("/etc/shop", str(tmp_path))
    node = start(*json.loads(values(IMAGE, "CMD")[0]), environment=environment)
    assert f"10.83.0.1:{ports['wire']}" in node.wait_line("shop-0 is ready")
    for probe in (container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "readiness", "liveness")):
        url = f"http://10.83.0.1:{ports[probe['port']]}{probe['path']}"
        assert httpx.get(url, timeout=PATIENCE_S, trust_env=False).status_code == 200
    node.kill()


async def rolling_restart(start_node: Start, restarts: int, *options: str) -> Counter[int]:
    """Restart nodes behind HAProxy while eight clients call without retries; count the statuses."""
    statuses: Counter[int] = Counter()
    pids: set[int] = set()

    async def client(connection: str) -> None:
        headers = {"Connection": connection, "Coterie-Timeout": "45"}
        async with httpx.AsyncClient(
            timeout=PATIENCE_S, headers=headers, verify=False, trust_env=False
        ) as http:
            while not done.is_set():
                reply = await http.post("http://127.0.0.1:8080/Work/do", json={"mark": "x", "seconds": 0.2})
                statuses[reply.status_code] += 1
                pids.add(reply.json() if reply.is_success else 0)

    async def start(index: int) -> Coterie:
        return await asyncio.to_thread(
            start_node, "--name", f"n{index}", "--http", f"127.0.0.1:840{index + 1}", *options
        )

    async def polled(index: int) -> bool:
        async with httpx.AsyncClient(timeout=PATIENCE_S, verify=False, trust_env=False) as http:
            metrics = (await http.get(f"http://127.0.0.1:840{index + 1}/metrics")).text
        return sum(map(float, re.findall(r'requests_total.*/readyz.*"200".* (\S+)', metrics))) >= 2

    nodes, done = [await start(0), await start(1)], asyncio.Event()
    with ExitStack() as stack:
        haproxy = subprocess.Popen(
            [program("haproxy"), "-n", "100", "-f", ROOT / "deploy/proxies/haproxy.cfg"]
        )
        stack.enter_context(haproxy)
        stack.callback(haproxy.kill)
        while not (await polled(0) and await polled(1)):
            assert haproxy.poll() is None
            await asyncio.sleep(0.5)
        async with asyncio.TaskGroup() as clients:
            for connection in ("keep-alive", "close") * 4:
                clients.create_task(client(connection))
            for index in range(restarts):
                nodes[index].signal(signal.SIGTERM)
                assert await asyncio.to_thread(nodes[index].wait) == 0
                await asyncio.sleep(4)  # Installing takes longer than HAProxy retries a refused connection.
                nodes[index] = await start(index)
                while nodes[index].pid not in pids:
                    await asyncio.sleep(0.1)
            done.set()
    for node in nodes:
        node.kill()
    return statuses


@pytest.mark.usefixtures("host")
async def test_a_rolling_restart_behind_haproxy_fails_no_request(start_node: Start) -> None:
    statuses = await rolling_restart(start_node, 2)
    print(statuses)
    assert set(statuses) == {200}


@pytest.mark.usefixtures("host")
async def test_without_the_shutdown_delay_a_rolling_restart_fails_requests(start_node: Start) -> None:
    assert set(await rolling_restart(start_node, 1, "--shutdown-delay-s", "0")) > {200}
