"""Nodes in processes of their own, and the foreign programs that stand in front of them."""

import re
import socket
import subprocess
import threading
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import httpx
from free_ports import free_ports
from name_server import NameServer
from process_harness import Coterie, eventually
from requirements import program

ROOT = Path(__file__).parents[4]
TILL = str(Path(__file__).with_name("till.py"))

_RESOLVER = """
typed_dns_resolver_config:
  name: envoy.network.dns_resolver.cares
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.network.dns_resolver.cares.v3.CaresDnsResolverConfig
    resolvers: [{socket_address: {address: 127.0.0.1, port_value: PORT}}]
    dns_resolver_options: {no_default_search_domain: true}
"""
"""Makes Envoy ask the site's name server instead of the machine's."""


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

    def node(self, name: str, *options: str, target: str = TILL, http: str = "127.0.0.1:0") -> str:
        """Start a node, and return its URL when it is ready."""
        node = self.start("run", target, "--name", name, "--http", http, "--json", *options)
        self.nodes[name] = node
        return str(node.wait_event("ready")["http"])

    def replica(self, name: str, *options: str, under: str = "shop", grpc: bool = False) -> None:
        """Start a node at an address of its own, as a platform does, and add that to the DNS name `under`."""
        host = f"127.0.1.{len(self.nodes) + 1}"
        if grpc:
            options += ("--grpc", f"{host}:{self.port + 1}")
        self.node(name, *options, http=f"{host}:{self.port}")
        self.dns.records.setdefault(under, []).append(host)

    @cached_property
    def port(self) -> int:
        """The HTTP port of all replicas. The next two are for their gRPC and for Envoy."""
        return free_ports(3)

    @cached_property
    def dns(self) -> NameServer:
        server = self.stack.enter_context(NameServer())
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        self.stack.callback(thread.join)
        self.stack.callback(server.shutdown)
        return server

    def envoy(self, file: str = "envoy.yaml", changes: Mapping[str, str] | None = None) -> str:
        """Start Envoy with a file of deploy/, in front of the replicas. Return its address."""
        port, text = self.port + 2, (ROOT / "deploy/proxies" / file).read_text()
        ports = {"8080": port, "9090": port, "8400": self.port, "9000": self.port + 1}
        text = re.sub(r"(?<=port_value: )\d+", lambda found: str(ports[found[0]]), text)
        text += _RESOLVER.replace("PORT", str(self.dns.server_address[1]))
        for old, new in (changes or {}).items():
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
        """Start Varnish with deploy/proxies/varnish.vcl and `more`. Return its URLs for calls and purges."""
        text = (
            (ROOT / "deploy/proxies/varnish.vcl")
            .read_text()
            .replace("127.0.0.1:8400", node.removeprefix("http://"))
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
