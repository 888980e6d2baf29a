"""Three nodes, Redis and the clients, each in a network namespace of its own."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from lab.servers import find, linux
from lab.servers.namespaces import Namespaces
from process_harness import Coterie
from requirements import require_network_namespaces

SECRET = "the-secret-of-this-cluster"
NODES = "abc"


class Lab:
    """The hosts, and the faults that hit them."""

    def __init__(self, start: Callable[..., Coterie], program: str) -> None:
        self.network = Namespaces([*NODES, "engine", "client"])
        self.nodes: dict[str, Coterie] = {}
        self._start, self._program = start, program

    def run(self, *names: str) -> None:
        environment = {
            "COTERIE_CLUSTER_KEY": SECRET,
            "COTERIE_HTTP_TOKEN": SECRET,
            "COTERIE_ENGINE": f"redis://:{SECRET}@{self.network.address('engine')}",
            "COTERIE_LEASE_S": "3",
        }
        for name in names:
            words = f"--json --name {name} --data {name} --listen 0.0.0.0:7400 --http 0.0.0.0:80"
            with linux.entered(self.network.of(name)):
                self.nodes[name] = self._start("run", self._program, *words.split(), environment=environment)
        for name in names:
            self.nodes[name].wait_event("ready")

    def isolate(self, name: str) -> None:
        others = [each for each in (*NODES, "engine") if each != name]
        self.network.apply([pair for other in others for pair in ((name, other), (other, name))], {})

    def heal(self) -> None:
        self.network.apply([], {})


def running(program: str, start: Callable[..., Coterie], tmp_path: Path) -> Iterator[Lab]:
    """The body of a fixture. Its test runs in the namespace of the clients."""
    require_network_namespaces()
    lab, redis = Lab(start, program), find("redis")
    words = [redis.path, "--requirepass", SECRET, "--appendonly", "yes", "--appendfsync", "always"]
    with linux.entered(lab.network.of("engine")):
        server = subprocess.Popen(words, cwd=tmp_path, stdout=subprocess.PIPE, env=redis.environment())
    with server, linux.entered(lab.network.of("client")):
        try:
            assert any(b"Ready to accept" in line for line in server.stdout or ())
            lab.run(*NODES)
            yield lab
        finally:
            for node in lab.nodes.values():
                node.kill()
            server.kill()
