"""The commands in deploy/compose.yaml and deploy/kubernetes.yaml run the project that they deploy."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import psycopg
import pytest
import yaml
from free_ports import free_ports
from requirements import program

from coterie.testing.postgres import temporary_postgres

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.servers("postgres"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

ROOT = Path(__file__).parents[2]
SECRETS = {"SECRET_KEY": "test", "POSTGRES_PASSWORD": "test"}
Commands = dict[str, list[str]]


def commands_of_compose() -> Commands:
    config = [program("docker-compose"), "-f", ROOT / "deploy/compose.yaml", "config", "--format=json"]
    services = json.loads(subprocess.check_output(config, env=os.environ | SECRETS))["services"]
    assert services["worker"]["environment"] == SECRETS | {"POSTGRES_HOST": "postgres"}
    return {name: service["command"] for name, service in services.items()}


def commands_of_kubernetes() -> Commands:
    from kubernetes_validate import validate

    commands = {}
    for manifest in yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text()):
        validate(manifest, "1.37", strict=True)
        if "template" in manifest["spec"]:
            pod = manifest["spec"]["template"]["spec"]
            for container in pod["containers"] + pod.get("initContainers", []):
                assert "command" not in container, "it would replace tini, the image's entry point"
                commands[container["name"]] = container["args"]
    return commands


@pytest.fixture
def image(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Enter a copy of the image's working directory, with the variables of a container."""
    copies = re.findall(
        r"^COPY (?!--from)(.*) \S+$", (ROOT / "deploy/Containerfile").read_text(), re.MULTILINE
    )
    assert all((ROOT / path).exists() for sources in copies for path in sources.split())
    monkeypatch.chdir(shutil.copytree(ROOT / copies[-1], tmp_path / "app"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    with temporary_postgres() as url:
        with psycopg.connect(url, autocommit=True) as administrator:
            administrator.execute("CREATE ROLE mysite LOGIN PASSWORD 'test'")
            administrator.execute("CREATE DATABASE mysite OWNER mysite")
        server = {"POSTGRES_HOST": "127.0.0.1", "POSTGRES_PORT": str(urlsplit(url).port)}
        for name, value in (SECRETS | server).items():
            monkeypatch.setenv(name, value)
        yield


@contextmanager
def running(command: list[str]) -> Iterator[None]:
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.mark.usefixtures("image")
@pytest.mark.parametrize("read_commands", [commands_of_compose, commands_of_kubernetes])
def test_a_new_member_gets_one_bonus(read_commands: Callable[[], Commands]) -> None:
    commands = read_commands()
    gate = commands.get("migrated")
    assert gate is None or subprocess.call(gate) == 1
    subprocess.check_call(commands["migrate"])
    assert gate is None or subprocess.call(gate) == 0

    address = f"127.0.0.1:{free_ports(1)}"
    web = [word.replace("0.0.0.0:8000", address) for word in commands["web"]]
    client = httpx.Client(base_url=f"http://{address}", transport=httpx.HTTPTransport(retries=8), timeout=60)
    with running(web), client:
        for _ in range(2):
            assert client.put("/members/ada").json() == {"credits": 0}
        with running(commands["worker"]):
            while not client.get("/members/ada").json()["credits"]:
                time.sleep(0.1)
        assert client.get("/members/ada").json() == {"credits": 10}
    assert not Path(".coterie").exists(), "a container would need a volume"
