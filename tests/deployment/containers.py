"""Runs the project in `project/` as a hosting platform would.

Each container is a process tree with an empty folder, and with a network namespace that has only loopback.
It reaches PgBouncer through a Unix socket, and the test reaches a web container in the same way.
"""

import asyncio
import itertools
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import httpx
from lab.servers import linux
from lab.servers.pooler import Pooler
from lab.servers.process_tree import destroy
from requirements import program

PROJECT = Path(__file__).with_name("project")


async def until(is_met: Callable[[], object], every_s: float = 0.1) -> None:
    while not is_met():
        await asyncio.sleep(every_s)


class Container:
    def __init__(
        self, folder: Path, arguments: list[str], environment: dict[str, str], *, gateway: bool
    ) -> None:
        self.name = folder.name
        self.folder = folder
        self.output = folder.with_suffix(".out")
        self.log = folder.with_suffix(".log")
        folder.mkdir()
        if gateway:
            environment = environment | {"COTERIE_HTTP": "127.0.0.1:8400"}
            (folder / "coterie.toml").write_text("[gateway]\nconsole = true\n")
        network = linux.new_network()
        with linux.entered(network), self.output.open("w") as output, self.log.open("w") as log:
            subprocess.run([program("ip"), "link", "set", "lo", "up"], check=True)
            self.process = subprocess.Popen(
                [sys.executable, "-m", *arguments],
                cwd=folder,
                env=environment | {"CONTAINER": self.name, "HOME": str(folder)},
                stdout=output,
                stderr=log,
                start_new_session=True,
            )
        os.close(network)

    async def wait_for(self, is_ready: Callable[[], bool]) -> None:
        await until(lambda: is_ready() or self.process.poll() is not None)
        assert is_ready(), self.log.read_text()

    async def wait(self) -> str:
        """Wait for a successful exit, and return what the process has printed."""
        await until(lambda: self.process.poll() is not None)
        assert self.process.returncode == 0, self.output.read_text() + self.log.read_text()
        return self.output.read_text()

    async def stop(self) -> None:
        self.process.terminate()
        await self.wait()

    def kill(self) -> None:
        if self.process.poll() is None:
            destroy(self.process.pid)  # A worker's node is in another process group.
        self.process.wait()

    def post(self, path: str, body: object, headers: dict[str, str] | None = None) -> httpx.Response:
        """Send a request to the container's gateway, as through a forwarded port."""
        url = f"http://127.0.0.1:8400{path}"
        with Path(f"/proc/{self.process.pid}/ns/net").open("rb") as network, linux.entered(network.fileno()):
            return httpx.post(url, json=body, headers=headers, timeout=None, trust_env=False)

    def readiness(self) -> httpx.Response:
        with Path(f"/proc/{self.process.pid}/ns/net").open("rb") as network, linux.entered(network.fileno()):
            return httpx.get("http://127.0.0.1:8400/readyz", timeout=None, trust_env=False, verify=False)

    def listening_ports(self) -> set[int]:
        table = Path(f"/proc/{self.process.pid}/net/tcp").read_text()
        rows = [line.split() for line in table.splitlines()[1:]]
        return {int(row[1].partition(":")[2], 16) for row in rows if row[3] == "0A"}


class Platform:
    def __init__(self, folder: Path, pooler: Pooler, *, more_apps: str = "", **variables: str) -> None:
        self.containers: dict[str, Container] = {}
        self._folder = folder
        self._numbers = itertools.count(1)
        self._environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(PROJECT),
            "DJANGO_SETTINGS_MODULE": "store.settings",
            "DATABASE_HOST": pooler.socket_folder,
            "DATABASE_PORT": pooler.address.rpartition(":")[2],
            "ORACLE": str(folder),
            "MORE_APPS": more_apps,
            **variables,
        }

    async def manage(self, *arguments: str) -> str:
        """Run a management command in a new container, and return its output."""
        return await self._start("command", "django", *arguments).wait()

    async def celery(self, *arguments: str) -> str:
        """Run a command of Celery in a new container, and return its output."""
        return await self._start("command", "celery", "--app=store", *arguments).wait()

    async def start_worker(self, *, gateway: bool = False) -> Container:
        # Unlike real containers, these share a host name, and see all cores of the machine.
        hostname = f"celery@host-{next(self._numbers)}"
        options = [f"--hostname={hostname}", "--concurrency=2", "--loglevel=info"]
        worker = self._start("worker", "celery", "--app=store", "worker", *options, gateway=gateway)
        await worker.wait_for(lambda: f"{hostname} ready." in worker.log.read_text())
        return worker

    def start_beat(self) -> Container:
        return self._start("beat", "celery", "--app=store", "beat")

    def start_script(self, code: str) -> Container:
        """Run Python code in a container that has no node, as a cron job would."""
        return self._start("script", "django", "shell", "--command", code)

    async def start_web(self) -> Container:
        application = "django.core.wsgi:get_wsgi_application()"
        web = self._start("web", "gunicorn", "--bind=unix:socket", "--threads=4", application)
        await web.wait_for((web.folder / "socket").exists)
        return web

    def close(self) -> None:
        for container in self.containers.values():
            container.kill()
            print(f"--- {container.name}\n{container.log.read_text()[-3000:]}")

    def _start(self, role: str, *arguments: str, gateway: bool = False) -> Container:
        name = f"{role}-{next(self._numbers)}"
        self.containers[name] = Container(
            self._folder / name, list(arguments), self._environment, gateway=gateway
        )
        return self.containers[name]
