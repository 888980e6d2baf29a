"""Kafka in KRaft mode: each member is a broker, and has a vote on who controls the cluster."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from .admin import NotYet, kafka_brokers
from .binaries import Recipe
from .driver import Driver, Leadership, Member, newest_leader

_VERSION = "4.4.0"
_CLUSTER_ID = "Y290ZXJpZS1sYWItMDAwMA"
_LISTENERS = {"CLIENT": "client", "PEER": "peer", "CONTROLLER": "controller"}


class Kafka(Driver):
    """Runs Kafka. Settings are those of server.properties. The leader is the active controller.

    TLS and passwords are for clients; members talk to each other without them.
    """

    name = "kafka"
    recipe: ClassVar[Recipe] = Recipe(
        program="kafka-run-class.sh",
        jars=(f"org.apache.kafka:kafka_2.13:{_VERSION}", "org.slf4j:slf4j-simple:1.7.36"),
        version=_VERSION,
    )
    scheme = "kafka"
    tls_scheme = "kafkas"
    timeout_s: ClassVar[float] = 240.0  # Three JVMs start slowly on a busy machine.

    def _run_class(self, name: str, *arguments: str) -> list[str]:
        # Small heaps and a quick start: the lab is no place for long runs.
        machine = "-XX:+UseSerialGC -XX:TieredStopAtLevel=1"
        # The proxies look up who calls among the IPv4 sockets.
        options = "-Djava.net.preferIPv4Stack=true -Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
        options += " -Dorg.slf4j.simpleLogger.log.kafka.authorizer.logger=info"  # Logs denied requests.
        variables = {
            "KAFKA_HEAP_OPTS": "-Xms64m -Xmx256m",
            "KAFKA_JVM_PERFORMANCE_OPTS": machine,
            "KAFKA_OPTS": options,
        }
        given = [f"{name}={value}" for name, value in variables.items()]
        return ["env", *given, str(self.binary.path), name, *arguments]

    async def prepare(self, member: Member) -> None:
        network = self.site.network
        replicas = str(self.size)
        listening = {name: network.listening(member.name, port) for name, port in _LISTENERS.items()}
        voters = [
            # A member reaches itself without a proxy.
            (other, await network.peer(member.name, other.name, "controller"))
            for other in self.site.members
            if other is not member
        ]
        voters.append((member, listening["CONTROLLER"]))
        settings = {
            "process.roles": "broker,controller",
            "node.id": str(member.index),
            "controller.quorum.voters": ",".join(f"{other.index}@{address}" for other, address in voters),
            "listeners": ",".join(f"{name}://{address}" for name, address in listening.items()),
            # Brokers want the same address of a member from all others, so they share one proxy to it.
            "advertised.listeners": f"CLIENT://{member.address},"
            f"PEER://{await network.peer(None, member.name, 'peer')}",
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "PEER",
            "listener.security.protocol.map": f"CLIENT:{self._security},PEER:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "log.dirs": str(member.data),
            "group.initial.rebalance.delay.ms": "0",
            "offsets.topic.num.partitions": "3",
            "transaction.state.log.num.partitions": "3",
            "transaction.state.log.min.isr": str(self.size // 2 + 1),
            "offsets.topic.replication.factor": replicas,
            "transaction.state.log.replication.factor": replicas,
            "share.coordinator.state.topic.replication.factor": replicas,
            "log.cleaner.dedupe.buffer.size": "8388608",
            **self._login_settings(member.data.parent),
            **self.site.options.settings,
        }
        file = member.data.parent / "server.properties"
        file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        formatting = ("format", "--config", str(file), "--cluster-id", _CLUSTER_ID)
        await self.site.keeper.run(
            self._run_class("kafka.tools.StorageTool", *formatting), log=member.log, within_s=120.0
        )

    @property
    def _security(self) -> str:
        login = "SASL_" if self.site.options.user is not None else ""
        return login + ("SSL" if self.site.options.tls else "PLAINTEXT")

    def _login_settings(self, folder: Path) -> dict[str, str]:
        """Return the settings that demand a password and a certificate from clients, if any."""
        options = self.site.options
        certificates = self.site.certificates
        found = dict[str, str]()
        if options.user is not None:
            module = "org.apache.kafka.common.security.plain.PlainLoginModule"
            found["sasl.enabled.mechanisms"] = "PLAIN"
            found["listener.name.client.plain.sasl.jaas.config"] = (
                f'{module} required user_{options.user}="{options.password}";'
            )
        if certificates is not None:
            found |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": str(certificates.bundle(folder))}
            found |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": str(certificates.ca)}
            found["listener.name.client.ssl.client.auth"] = "required"
        return found

    async def command(self, member: Member) -> list[str]:
        return self._run_class("kafka.Kafka", str(member.data.parent / "server.properties"))

    async def check_ready(self, member: Member) -> None:
        """Raise `NotYet` until the member's metadata lists all running brokers that it can reach."""
        brokers = await kafka_brokers(await self.site.network.admin(member.name, "peer"))
        missing = {
            other.index
            for other in self.site.members
            if other.state == "running" and self.site.network.connects(member.name, other.name)
        } - brokers
        if missing:
            raise NotYet(f"{member.name} does not know the brokers {sorted(missing)} yet")

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        async def query(member: Member) -> Leadership:
            try:  # Each member stores its last vote in this file.
                state = json.loads((member.data / "__cluster_metadata-0" / "quorum-state").read_text())
            except OSError, ValueError:
                return Leadership(term=0, is_leader=False)
            return Leadership(term=int(state["leaderEpoch"]), is_leader=state["leaderId"] == member.index)

        return await newest_leader(candidates, query)
