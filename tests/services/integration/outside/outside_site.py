"""Nodes in processes of their own, and the foreign programs that stand in front of them."""

from __future__ import annotations

import re
import socket
import subprocess
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

import httpx
from free_ports import free_ports
from process_harness import Coterie, eventually
from requirements import program

ROOT = Path(__file__).parents[4]
TILL = str(Path(__file__).with_name("till.py"))


@dataclass
class Site:
    """All that it starts runs in `folder`, and ends with `stack`."""

    folder: Path
    stack: ExitStack
    nodes: dict[str, Coterie] = field(default_factory=dict)

    def start(self, *words: str) -> Coterie:
        process = Coterie(words, self.folder)
        self.stack.callback(process.close)
        self.stack.callback(process.kill)
        return process

    def node(self, name: str, *options: str, target: str = TILL) -> str:
        """Start a node, and return its URL when it is ready."""
        node = self.start("run", target, "--name", name, "--http", "127.0.0.1:0", "--json", *options)
        self.nodes[name] = node
        return str(node.wait_event("ready")["http"])

    def watch(self, *options: str, to: str = "shop.json") -> Coterie:
        """Keep a file for Envoy up to date."""
        return self.start("services", "endpoints", TILL, "--to", to, "--watch", "--json", *options)

    def envoy(self, file: str = "envoy.yaml", changes: Mapping[str, str] | None = None) -> str:
        """Start Envoy with a file of deploy/, and return its address."""
        port, text = free_ports(), (ROOT / "deploy" / file).read_text()
        text = re.sub(r"port_value: \d+", f"port_value: {port}", text)
        for old, new in {"/var/lib/envoy": str(self.folder), **(changes or {})}.items():
            assert old in text
            text = text.replace(old, new)
        (self.folder / file).write_text(text)
        words = [program("envoy"), "-c", file, "--concurrency", "1", "--disable-hot-restart", "-l", "warn"]
        envoy = self.stack.enter_context(subprocess.Popen(words, cwd=self.folder))
        self.stack.callback(envoy.kill)

        def listens() -> bool:
            assert envoy.poll() is None
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        eventually(listens, "Envoy listens")
        return f"127.0.0.1:{port}"

    def varnish(self, node: str, more: str = "") -> tuple[str, str]:
        """Start Varnish with deploy/varnish.vcl and `more`. Return its URLs for clients and for purges."""
        text = (
            (ROOT / "deploy/varnish.vcl").read_text().replace("127.0.0.1:8400", node.removeprefix("http://"))
        )
        (file := self.folder / "varnish.vcl").write_text(text + more)
        front, purges = f"127.0.0.1:{free_ports()}", f"127.0.0.1:{free_ports()}"
        words = [program("varnishd"), "-F", "-j", "none", "-T", "none", "-n", str(self.folder / "varnish")]
        words += ["-f", str(file), "-a", front, "-a", f"purges={purges}", "-s", "malloc,16m"]
        varnish = self.stack.enter_context(subprocess.Popen(words))
        self.stack.callback(varnish.terminate)  # Then it also ends its child.

        def answers() -> bool:
            assert varnish.poll() is None
            with suppress(httpx.TransportError):
                return httpx.get(f"http://{purges}", trust_env=False, verify=False).status_code == 405
            return False

        eventually(answers, "Varnish answers")
        return f"http://{front}", f"http://{purges}"


def wait_listed(watcher: Coterie, *names: str) -> None:
    """Return when the file has become a list of just these nodes."""
    watcher.wait_until(lambda event: event["nodes"] == sorted(names))
