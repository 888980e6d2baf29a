"""Nodes on hosts of their own, which are network namespaces. They share the Store through the file system."""

import json
import signal
import subprocess
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from lab.servers import linux
from lab.servers.namespaces import Namespaces
from process_harness import SAMPLE, Coterie, command, eventually
from requirements import require_network_namespaces

pytestmark = pytest.mark.ci

KEY = {"COTERIE_CLUSTER_KEY": "the secret of this cluster"}


class Hosts:
    """The hosts a, b and c, at 10.83.0.1 to 10.83.0.3."""

    def __init__(self, start: Callable[..., Coterie], folder: Path) -> None:
        self.network, self._start, self._folder = Namespaces("abc"), start, folder

    def on(self, host: str) -> AbstractContextManager[object]:
        return linux.entered(self.network.of(host))

    def add_address(self, host: str, *address: str) -> None:
        with self.on(host):
            subprocess.run(["ip", "address", "add", "dev", "eth0", *address], check=True)

    def run(self, host: str, *words: str) -> Coterie:
        with self.on(host):
            return self._start("run", str(SAMPLE), "--json", "--name", host, *words, environment=KEY)

    def ask(self, host: str, verb: str, *words: str) -> str:
        with self.on(host):
            done = command(*verb.split(), str(SAMPLE), *words, folder=self._folder, environment=KEY)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def call(self, host: str, *words: str) -> int:
        return json.loads(
            self.ask(host, "services call", "Work.do", '{"mark": "x"}', "--json", "--timeout", "120", *words)
        )


@pytest.fixture
def hosts(start: Callable[..., Coterie], tmp_path: Path) -> Hosts:
    require_network_namespaces()
    return Hosts(start, tmp_path)


@pytest.mark.nightly
@pytest.mark.parametrize(("wildcard", "own"), [("0.0.0.0", "10.83.0.1"), ("[::]", "[fd00::1]")])
def test_the_only_address_of_a_host_replaces_a_wildcard(hosts: Hosts, wildcard: str, own: str) -> None:
    hosts.add_address("a", "fd00::1/64", "nodad")
    hosts.add_address("b", "fd00::2/64", "nodad")
    node = hosts.run(
        "a", "--listen", f"{wildcard}:7400", "--http", f"{wildcard}:80", "--http-token", "t" * 16
    )
    ready = node.wait_event("ready")
    assert (ready["wire"], ready["http"]) == (f"{own}:7400", f"http://{own}:80")
    assert hosts.call("b") == node.pid
    node.kill()


@pytest.mark.nightly
def test_a_node_does_not_guess_between_two_addresses(hosts: Hosts) -> None:
    hosts.add_address("a", "10.83.0.9/32")
    node = hosts.run("a", "--listen", "0.0.0.0:7400")
    assert node.wait() == 2
    said = node.stderr + "".join(node.lines)
    assert "10.83.0.1, 10.83.0.9" in said
    assert "--advertise" in said


def test_a_node_that_others_cannot_reach_says_so_until_they_can(hosts: Hosts) -> None:
    wrong = hosts.run("a", "--listen", "0.0.0.0:7400", "--advertise", "10.83.0.9")
    hosts.run("b", "--listen", "0.0.0.0:7400")
    local = hosts.run("c")
    eventually(lambda: "cannot reach this node at 10.83.0.9:7400" in wrong.stderr, "a warns")
    eventually(lambda: "cannot reach a at 10.83.0.9:7400" in hosts.ask("b", "status"), "status shows it")
    hosts.add_address("a", "10.83.0.9/32")
    eventually(lambda: "cannot reach a " not in hosts.ask("b", "status"), "the warning goes away")
    assert wrong.stderr.count("cannot reach this node") == 1
    assert "cannot reach" not in local.stderr, "a default address causes no warning"


@pytest.mark.nightly
def test_a_frozen_node_that_was_replaced_exits_and_names_its_successor(hosts: Hosts) -> None:
    hosts.run("c").wait_event("ready")  # It is the writer of the SQLite file, which must not freeze.
    old = hosts.run("a", "--name", "alpha")
    old.wait_event("ready")
    old.signal(signal.SIGSTOP)
    try:
        successor = hosts.run("b", "--name", "alpha").wait_event("ready")
    finally:
        old.signal(signal.SIGCONT)
    assert old.wait() != 0
    assert successor["id"] in old.stderr
    assert old.events[0]["id"] in old.stderr
