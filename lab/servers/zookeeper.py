"""Apache ZooKeeper. It acknowledges a write when that is on the disks of a majority."""

import re
from collections.abc import Sequence
from typing import ClassVar

from .admin import NotYet, zookeeper_command
from .binaries import Recipe
from .driver import Driver, Leadership, Member, newest_leader

_VERSION = "3.9.6"
_STATE = re.compile(r"Zxid: (\w+)\s+Mode: (\w+)")


class ZooKeeper(Driver):
    """Runs ZooKeeper. Settings are those of zoo.cfg. TLS applies only to clients.

    ZooKeeper has no list of users. With `user` it demands a login, but takes any: each znode says who may
    use it.
    """

    name = "zookeeper"
    recipe: ClassVar[Recipe] = Recipe(
        program="zookeeper-run-class.sh",
        jars=(
            f"org.apache.zookeeper:zookeeper:{_VERSION}",
            "io.dropwizard.metrics:metrics-core:4.1.12.1",
            "org.xerial.snappy:snappy-java:1.1.10.5",
            "org.slf4j:slf4j-simple:2.0.13",
        ),
        version=_VERSION,
    )
    scheme = "zookeeper"
    tls_scheme = "zookeepers"
    timeout_s: ClassVar[float] = 120.0  # Three JVMs start slowly on a busy machine.

    async def prepare(self, member: Member) -> None:
        network = self.site.network
        folder = member.data.parent
        client = network.listening(member.name, "client")
        port = "secureClientPort" if self.site.options.tls else "clientPort"
        settings = {
            "dataDir": str(member.data),
            port: str(client.port),
            f"{port}Address": client.host,
            "tickTime": "500",
            "initLimit": "10",
            "syncLimit": "6",
            "maxSessionTimeout": "40000",  # As with the usual tick of two seconds.
            "maxClientCnxns": "0",
            "preAllocSize": "4096",
            "admin.enableServer": "false",
            **self._login_settings(member),
        }
        # A member asks others to call it back where it listens, which would bypass their proxies. So it has a
        # name, which means 0.0.0.0 to the others: they then use the address that their own settings have.
        hosts = ["127.0.0.1 localhost"]
        ensemble = self.site.members if self.size > 1 else ()
        for other in ensemble:
            if other is member:
                peer = network.listening(member.name, "peer")
                election = network.listening(member.name, "election")
                host = member.name
                resolves_to = peer.host
            else:
                # A new leader opens its port at the moment when its followers call.
                peer = await network.peer(member.name, other.name, "peer", patient=True)
                election = await network.peer(member.name, other.name, "election")
                host = peer.host
                resolves_to = "0.0.0.0"  # noqa: S104 - nobody listens there
            hosts.append(f"{resolves_to} {other.name}")
            settings[f"server.{other.index + 1}"] = f"{host}:{peer.port}:{election.port}"
        settings |= self.site.options.settings
        (folder / "zoo.cfg").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        (folder / "hosts").write_text("\n".join(hosts))
        (member.data / "myid").write_text(str(member.index + 1))

    def _login_settings(self, member: Member) -> dict[str, str]:
        """Return the settings that demand a login and a certificate from clients, if any."""
        found = dict[str, str]()
        if self.site.options.user is not None:
            found |= {"enforce.auth.enabled": "true", "enforce.auth.schemes": "digest"}
        certificates = self.site.certificates
        if certificates is not None:
            found |= {
                "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
                "ssl.keyStore.location": str(certificates.bundle(member.data.parent)),
                "ssl.trustStore.location": str(certificates.ca),
                "ssl.hostnameVerification": "false",  # The certificate does not name the clients' host.
            }
        return found

    async def command(self, member: Member) -> list[str]:
        folder = member.data.parent
        return [
            str(self.binary.path),
            *("-Xms32m", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"),
            f"-Djdk.net.hosts.file={folder / 'hosts'}",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
            "-Dzookeeper.jmx.log4j.disable=true",
            "org.apache.zookeeper.server.quorum.QuorumPeerMain",
            str(folder / "zoo.cfg"),
        ]

    async def _state(self, member: Member) -> Leadership:
        """Return the epoch of a member, and whether it leads. Raises `NotYet` unless it serves clients."""
        address = await self.site.network.admin(member.name, "client")
        response = await zookeeper_command(address, "srvr", tls=self.site.tls_context())
        state = _STATE.search(response)
        if state is None:
            raise NotYet(f"{member.name}: {response.strip() or 'closed'}")
        return Leadership(term=int(state[1], 16) >> 32, is_leader=state[2] in {"leader", "standalone"})

    async def check_ready(self, member: Member) -> None:
        await self._state(member)

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        async def query(member: Member) -> Leadership:
            try:
                return await self._state(member)
            except NotYet:
                return Leadership(term=0, is_leader=False)

        return await newest_leader(candidates, query)

    def engine_url(self, members: Sequence[Member]) -> str:
        certificates = self.site.certificates
        url = self.url(members)
        if certificates is not None:
            url += f"?{certificates.query()}"
        return url
