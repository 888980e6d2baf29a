"""Runs examples/microservices as a hosting platform would.

Each replica has a network namespace with one link, to the hub. The hub forwards no packets, so a replica can
reach only the servers in the hub: HAProxy and the payment provider. It reaches PgBouncer by a Unix socket.
"""

import asyncio
import itertools
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
from containers import until
from lab.servers import linux
from lab.servers.pooler import Pooler
from lab.servers.process_tree import destroy
from requirements import program

EXAMPLE = Path(__file__).parents[2] / "examples" / "microservices"
TEST_APPS = Path(__file__).parent
PORTS = {"checkout": 8001, "inventory": 8002, "shipping": 8003}
CALLS = (("checkout", "inventory"), ("checkout", "shipping"), ("shipping", "checkout"))

_HAPROXY = """
global
    log stdout format raw local0
defaults
    mode http
    log global
    log-format "%s %HP %ST"
    timeout connect 5s
    timeout client 50s
    timeout server 50s
    option redispatch
"""
_LISTENER = """
listen {app}
    bind :{port}
    option httpchk
    http-check send meth GET uri {mount}/readyz
    # The call has committed, and its response is lost.
    http-response return status 503 if {{ rand(100) lt 10 }}
"""


def mount_of(app: str) -> str:
    return "/coterie" if app == "checkout" else ""


class Replica:
    """A network namespace, in which the platform runs one process after another."""

    process: subprocess.Popen[bytes]

    def __init__(self, app: str, number: int) -> None:
        self.app = app
        self.name = f"{app}-{number}"
        self.hub_address = f"10.91.{number}.1"
        self.address = f"10.91.{number}.2"
        self.network = linux.new_network()

    def connect(self, hub: int) -> None:
        peer = f"/proc/{os.getpid()}/fd/{self.network}"
        _ip(hub, f"link add {self.name} type veth peer name eth0 netns {peer}")
        _ip(hub, f"address add {self.hub_address}/24 dev {self.name}", f"link set {self.name} up")
        _ip(self.network, f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up")


def _ip(network: int, *commands: str) -> None:
    with linux.entered(network):
        subprocess.run([program("ip"), "-batch", "-"], input="\n".join(commands), text=True, check=True)


class ShopPlatform(ExitStack):
    def __init__(self, folder: Path, pooler: Pooler) -> None:
        super().__init__()
        self.folder = folder
        self.tokens: dict[tuple[str, str], str] = {}
        self._pooler = pooler
        self._numbers = itertools.count(1)
        self._hub = linux.new_network()
        self.replicas = [Replica(app, next(self._numbers)) for app in PORTS for _ in range(2)]
        for network in (self._hub, *(replica.network for replica in self.replicas)):
            self.callback(os.close, network)

    def database_url(self, app: str, scheme: str = "postgresql+psycopg2") -> str:
        port = self._pooler.address.rpartition(":")[2]
        return f"{scheme}://postgres@/{app}?host={self._pooler.socket_folder}&port={port}"

    async def start(self) -> None:
        _ip(self._hub, "link set lo up")
        for replica in self.replicas:
            replica.connect(self._hub)
        self._start_haproxy()
        self._spawn("payments", self._hub, "payments", EXAMPLE, {}, "app.py", "0.0.0.0:9000")
        await asyncio.gather(self._start_returns(), *(self._run(app, "app.py") for app in PORTS))
        await asyncio.gather(*(self._create_key(*call) for call in CALLS))
        await asyncio.gather(*(self.launch(replica, EXAMPLE) for replica in self.replicas))

    async def _start_returns(self) -> None:
        """Start the app in `returns/` and its run. Nothing listens at the URL that it gets."""
        settings = {"COTERIE_APP_INVENTORY_URL": "http://127.0.0.1:8020"}
        command = ("-m", "coterie", "run", "app.py", "--http=off")
        self._spawn("returns", self._hub, "returns", TEST_APPS, settings, *command)
        await self._run("returns", "app.py", release=TEST_APPS)

    async def coterie_of_returns(self, *arguments: str) -> str:
        return await self._run("returns", "-m", "coterie", *arguments, "app.py", release=TEST_APPS)

    def _start_haproxy(self) -> None:
        text = _HAPROXY
        for app, port in PORTS.items():
            text += _LISTENER.format(app=app, port=port, mount=mount_of(app))
            for each in self.replicas:
                if each.app == app:
                    text += f"    server {each.name} {each.address}:8400 check inter 1s rise 1\n"
        config = self.folder / "haproxy.cfg"
        config.write_text(text)
        self._popen(
            "haproxy", self._hub, [program("haproxy"), "-n", "500", "-f", str(config)], self.folder, {}
        )

    async def _create_key(self, caller: str, provider: str) -> None:
        command = ("security", "api-keys", "create", "app.py", f"app:{caller}")
        output = await self._run(provider, "-m", "coterie", *command)
        [self.tokens[caller, provider]] = [line for line in output.splitlines() if line.startswith("ck_")]

    async def launch(self, replica: Replica, release: Path) -> None:
        """Start a process of the code in `release`, and wait until it is ready."""
        settings = {"PAYMENTS_ADDRESS": f"{replica.hub_address}:9000"}
        for (caller, provider), token in self.tokens.items():
            if caller == replica.app:
                url = f"http://{replica.hub_address}:{PORTS[provider]}{mount_of(provider)}"
                settings[f"COTERIE_APP_{provider.upper()}_URL"] = url
                settings[f"COTERIE_APP_{provider.upper()}_TOKEN"] = token
        command = ["-m", "coterie", "run", "app.py", "--http=0.0.0.0:8400"]
        if replica.app == "checkout":
            command = ["-m", "uvicorn", "app:api", "--no-access-log", "--host=0.0.0.0", "--port=8400"]
        replica.process = self._spawn(replica.name, replica.network, replica.app, release, settings, *command)
        while not await self.request("GET", f"http://{replica.address}:8400{mount_of(replica.app)}/readyz"):
            assert replica.process.poll() is None, self.log(replica.name)
            await asyncio.sleep(0.5)

    async def replace(self, replica: Replica, release: Path, ending: signal.Signals) -> None:
        replica.process.send_signal(ending)
        await until(lambda: replica.process.poll() is not None)
        await self.launch(replica, release)

    async def request(self, method: str, url: str, body: object = None) -> bool:
        """Send a request from the hub, and return whether it has succeeded."""

        def send() -> bool:
            with linux.entered(self._hub), suppress(httpx.HTTPError):
                return httpx.request(method, url, json=body, trust_env=False, verify=False).is_success
            return False

        return await asyncio.to_thread(send)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    async def _run(self, app: str, *arguments: str, release: Path = EXAMPLE) -> str:
        """Run a command of an app's team, and return its output."""
        name = f"command-{next(self._numbers)}"
        process = self._spawn(name, self._hub, app, release, {}, *arguments)
        await until(lambda: process.poll() is not None)
        assert process.returncode == 0, self.log(name)
        return self.log(name)

    def _spawn(
        self, name: str, network: int, app: str, release: Path, settings: dict[str, str], *arguments: str
    ) -> subprocess.Popen[bytes]:
        """Start Python in a new copy of one app's folder, which stands for the image of a container."""
        home = self.folder / f"container-{next(self._numbers)}"
        shutil.copytree(release / app, home)
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            f"{app.upper()}_DATABASE_URL": self.database_url(app),
            "COTERIE_ENGINE": self.database_url(app, "postgresql"),
        }
        return self._popen(name, network, [sys.executable, *arguments], home, environment | settings)

    def _popen(
        self, name: str, network: int, command: list[str], folder: Path, environment: dict[str, str]
    ) -> subprocess.Popen[bytes]:
        with linux.entered(network), (self.folder / f"{name}.log").open("a") as log:
            process = subprocess.Popen(
                command, cwd=folder, env=environment, stdout=log, stderr=log, start_new_session=True
            )
        self.callback(self._end, name, process)
        return process

    def _end(self, name: str, process: subprocess.Popen[bytes]) -> None:
        if process.poll() is None:
            destroy(process.pid)
            print(f"--- {name}\n{self.log(name)[-3000:]}")
        process.wait()
