"""Apache Cassandra: a ring of equal members."""

import asyncio
import json
import re
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import ClassVar

from .admin import NotYet
from .binaries import Recipe
from .driver import Driver, Member
from .errors import LabError

_VERSION = "5.0.9"
_OPENED = (
    *(
        f"java.base/java.{each}"
        for each in ("io", "lang", "lang.module", "lang.reflect", "net", "nio", "util")
    ),
    *(f"java.base/java.util.{each}" for each in ("concurrent", "concurrent.atomic")),
    *(
        f"java.base/jdk.internal.{each}"
        for each in ("loader", "math", "misc", "module", "ref", "reflect", "vm")
    ),
    "java.base/sun.nio.ch",
    "java.sql/java.sql",
    "jdk.management/com.sun.management.internal",
)
"""The Java packages that need `--add-opens`, because Cassandra uses their internals."""
_LOGBACK = """<configuration><appender name="out" class="ch.qos.logback.core.ConsoleAppender">
<encoder><pattern>%level %date %msg%n</pattern></encoder></appender>
<root level="INFO"><appender-ref ref="out"/></root></configuration>
"""


class Cassandra(Driver):
    """Runs Cassandra. Settings are those of cassandra.yaml. TLS and passwords apply only to clients."""

    name = "cassandra"
    recipe: ClassVar[Recipe] = Recipe(
        program="cassandra-run-class.sh",
        jars=(f"org.apache.cassandra:cassandra-all:{_VERSION}",),
        java="17",  # Cassandra sets a security policy, which Java refuses from 24 on.
        version=_VERSION,
    )
    scheme = "cassandra"
    tls_scheme = "cassandras"
    fixed_ports = True
    timeout_s: ClassVar[float] = 400.0  # Three JVMs start slowly on a busy machine.

    async def prepare(self, member: Member) -> None:
        network = self.site.network
        folder = member.data.parent
        peers = [await network.peer(None, each.name, "peer") for each in self.site.members]
        peer = network.listening(member.name, "peer")
        client = network.listening(member.name, "client")
        seeds = {"seeds": ",".join(map(str, peers))}
        settings: dict[str, object] = {
            "cluster_name": "coterie-lab",
            # With fixed tokens and no data to fetch, all members can start at once.
            "num_tokens": 1,
            "initial_token": str(2**64 // self.size * member.index - 2**62 * 3 // 2),
            "auto_bootstrap": False,
            "partitioner": "org.apache.cassandra.dht.Murmur3Partitioner",
            "endpoint_snitch": "SimpleSnitch",
            "seed_provider": [
                {"class_name": "org.apache.cassandra.locator.SimpleSeedProvider", "parameters": [seeds]}
            ],
            "listen_address": peer.host,
            "broadcast_address": peers[member.index].host,
            "storage_port": peer.port,
            "rpc_address": client.host,
            "broadcast_rpc_address": member.address.host,
            "native_transport_port": client.port,
            "default_keyspace_rf": self.size,
            "commitlog_sync": "batch",
            "commitlog_total_space": "256MiB",
            "auto_snapshot": False,
        }
        if self.site.options.user is not None:
            settings["authenticator"] = "PasswordAuthenticator"
        certificates = self.site.certificates
        if certificates is not None:
            settings["client_encryption_options"] = {
                "enabled": True,
                "require_client_auth": True,
                "ssl_context_factory": {
                    "class_name": "org.apache.cassandra.security.PEMBasedSslContextFactory"
                },
                "keystore": str(certificates.bundle(folder)),
                "truststore": str(certificates.ca),
            }
        (folder / "cassandra.yaml").write_text(
            json.dumps({**settings, **self.site.options.settings}, indent=1)
        )
        (folder / "logback.xml").write_text(_LOGBACK)

    async def command(self, member: Member) -> list[str]:
        folder = member.data.parent
        (agent,) = self.binary.path.parent.glob("jars/jamm*.jar")
        properties = {
            "cassandra.config": (folder / "cassandra.yaml").as_uri(),
            "cassandra.storagedir": member.data,
            "cassandra.ring_delay_ms": 1000,
            "cassandra.skip_wait_for_gossip_to_settle": 0,
            "cassandra.superuser_setup_delay_ms": 0,
            "cassandra-foreground": "yes",
            "logback.configurationFile": folder / "logback.xml",
            "java.net.preferIPv4Stack": "true",  # The proxies look up who calls among the IPv4 sockets.
        }
        return [
            str(self.binary.path),
            *("-Xms256m", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", f"-javaagent:{agent}"),
            *(f"--add-opens={package}=ALL-UNNAMED" for package in _OPENED),
            *(f"-D{name}={value}" for name, value in properties.items()),
            "org.apache.cassandra.service.CassandraDaemon",
        ]

    async def check_ready(self, member: Member) -> None:
        """Raise `NotYet` until the member's log shows that it serves clients and sees its reachable peers."""
        since_start = member.log.read_text(errors="replace").rpartition("Configuration location")[2]
        if "Starting listening for CQL clients" not in since_start or not await self._listens(member):
            raise NotYet(f"{member.name} does not serve clients yet")
        states = dict(re.findall(r"InetAddress \S*/(\S+) is now (\w+)", since_start))
        network = self.site.network
        for other in self.site.members:
            address = str(await network.peer(None, other.name, "peer"))
            if (
                other is not member
                and other.state == "running"
                and network.connects(member.name, other.name)
                and states.get(address) != "UP"
            ):
                raise NotYet(f"{member.name} does not see {other.name} yet")

    async def _listens(self, member: Member) -> bool:
        try:
            _, writer = await asyncio.open_connection(*await self.site.network.admin(member.name, "client"))
        except OSError:
            return False
        writer.close()
        return True

    async def finish(self) -> None:
        if self.site.options.user is not None:
            await asyncio.to_thread(self._add_user)

    def _add_user(self) -> None:
        """Create the configured user, retrying until Cassandra has created its default superuser."""
        from cassandra.cluster import NoHostAvailable

        from coterie.engines.cassandra.config import CassandraConfig
        from coterie.engines.cassandra.session import cluster_of

        config = CassandraConfig.from_url(self.engine_url(self.site.members))
        options = self.site.options
        for _ in range(60):
            with cluster_of(replace(config, user="cassandra", password="cassandra")) as cluster:  # noqa: S106
                try:
                    cluster.connect().execute(
                        "CREATE ROLE %s WITH PASSWORD = %s AND LOGIN = true AND SUPERUSER = true",
                        (options.user, options.password),
                    )
                except NoHostAvailable:
                    time.sleep(1)
                else:
                    return
        raise LabError("the user cannot be added: Cassandra refuses its own superuser")

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        raise LabError("Cassandra has no leader")

    def engine_url(self, members: Sequence[Member]) -> str:
        certificates = self.site.certificates
        url = f"{self.url(members)}?replicas={self.size}"
        if certificates is not None:
            url += f"&{certificates.query()}"
        return url
