"""Inspects a server before it is used: its version, its role, and what its settings guarantee."""

from dataclasses import dataclass

from redis.asyncio.connection import Connection
from redis.exceptions import ResponseError

from coterie import Durability
from coterie.errors import InvalidConfiguration, Outcome, Unavailable

from .client import execute
from .config import RedisConfig
from .guarantees import durability_of
from .scripts import PROBE, RESUME

_MIN_VERSION = (7, 0)
_SETTINGS = ("appendonly", "appendfsync", "no-appendfsync-on-rewrite", "maxmemory", "maxmemory-policy")


@dataclass(frozen=True, kw_only=True, slots=True)
class ServerFacts:
    """The identity, version and durability of a server, as inspected on connecting."""

    identity: str
    """The server's run id and replication id. They change on a restart or failover, which may lose data."""
    version: str
    durability: Durability
    notes: tuple[str, ...] = ()
    """Why the durability is not greater, and what was assumed."""


class ServerInspector:
    """Inspects the server on each new connection, and refuses one that guarantees less than the first did."""

    first: ServerFacts
    """The server's identity, version and durability when the engine first connected."""

    def __init__(self, config: RedisConfig) -> None:
        self._config = config

    async def inspect(self, connection: Connection) -> None:
        server = await inspect(connection, self._config)
        if not hasattr(self, "first"):
            self.first = server
        if server.durability < self.first.durability:
            raise InvalidConfiguration(
                f"{self._config.server_name} is less durable than when this client started: "
                f"{' '.join(server.notes)} Writes must survive {self.first.durability}",
                hint="restore its settings, or restart this program",
            )


async def inspect(connection: Connection, config: RedisConfig) -> ServerFacts:
    """Check the server, and return its identity and durability. After a restart, extend its leases.

    Raises:
        InvalidConfiguration: the server is too old, part of a cluster, or may evict or forget entries.
        PermissionDenied: a right is missing.
        Unavailable: the server is a replica.
    """
    facts = parse_info(await execute(connection, "INFO"))
    version = facts.get("valkey_version") or facts.get("redis_version", "0")
    if tuple(int(part) for part in version.split(".")[:2]) < _MIN_VERSION:
        raise InvalidConfiguration(
            f"{config.server_name} is version {version}; the engine needs 7.0 or newer"
        )
    if facts.get("cluster_enabled") == "1":
        raise InvalidConfiguration(
            f"{config.server_name} is part of a Redis Cluster, which cannot commit several keys at once",
            hint="use a standalone Redis server",
        )
    if facts.get("role") != "master":
        raise Unavailable(
            f"{config.server_name} is a replica of {facts.get('master_host')}:{facts.get('master_port')}",
            hint="connect to the primary, because a replica may lag",
            outcome=Outcome.NOT_APPLIED,
        )
    settings = await _settings(connection)
    policy = settings.get("maxmemory-policy", facts.get("maxmemory_policy", "noeviction"))
    if policy.startswith("allkeys") and settings.get("maxmemory", facts.get("maxmemory", "0")) != "0":
        raise InvalidConfiguration(
            f"{config.server_name} has maxmemory-policy {policy}: it may evict acknowledged entries",
            hint="set maxmemory-policy to noeviction",
        )
    if config.needs_appendonly and facts.get("aof_enabled") == "0":
        raise InvalidConfiguration(
            f"{config.server_name} must have appendonly yes, but has appendonly no: a crash would lose "
            "started tasks and other acknowledged writes",
            hint="set appendonly yes and appendfsync always, or allow that with COTERIE_DATA_LOSS=accept",
        )
    await execute(connection, "EVAL", PROBE.text, 1, config.key_prefix)
    durability, notes = durability_of(settings, aof=facts.get("aof_enabled") == "1")
    identity = f"{facts.get('run_id')} {facts.get('master_replid')}"
    await execute(connection, "EVAL", RESUME.text, 1, config.key_prefix, identity)
    return ServerFacts(identity=identity, version=version, durability=durability, notes=notes)


async def _settings(connection: Connection) -> dict[str, str]:
    """Return the settings that durability depends on, or an empty dict if `CONFIG GET` is refused."""
    try:
        answer = await execute(connection, "CONFIG", "GET", *_SETTINGS)
    except ResponseError:
        return {}
    words = [word.decode() for word in answer]
    return dict(zip(words[::2], words[1::2], strict=True))


def parse_info(info: bytes) -> dict[str, str]:
    """Return the fields of an answer to `INFO`."""
    lines = (line.partition(":") for line in info.decode().splitlines())
    return {name: value for name, colon, value in lines if colon}
