"""Opens and closes the engine for NATS."""

from __future__ import annotations

import json
import urllib.request
from typing import Any

from ...errors import InvalidConfiguration, Outcome, Unavailable
from ...ports.clock import Clock
from ...ports.entropy import Entropy
from ...ports.store import StoreGuarantees
from ...ports.threads import aside
from .config import NatsConfig
from .guarantees import guarantees
from .jetstream import ApiError, JetStream
from .log import NatsLog
from .store import NatsStore

__all__ = ["NatsEngine", "describe", "open_engine"]

_OLDEST = (2, 15, 0)
"""The first version whose batches check keys that they do not write, and do so reliably."""


class NatsEngine:
    """`Engine` on a NATS server or cluster with JetStream."""

    name = "nats"

    def __init__(self, jetstream: JetStream, entropy: Entropy, *, synced: bool) -> None:
        self.jetstream: JetStream = jetstream
        replicas = _replicas(jetstream)
        store, log = guarantees(replicas=replicas, synced=synced)
        self.store: NatsStore = NatsStore(jetstream, store, replicas=replicas, entropy=entropy)
        self.log: NatsLog = NatsLog(jetstream, self.store, log, replicas=replicas, entropy=entropy)
        self._closed = False

    @classmethod
    async def open(cls, config: NatsConfig, entropy: Entropy) -> NatsEngine:
        """Connect, check the settings, and make the store's stream. Raises as `open_engine` does."""
        jetstream = JetStream(config, entropy)
        await jetstream.open()
        try:
            _check_version(jetstream)
            await jetstream.check_jetstream()
            engine = cls(jetstream, entropy, synced=await _synced(config))
            try:
                await engine.store.open()
            except ApiError as error:
                raise jetstream.refusal(error) from error
        except BaseException:
            await jetstream.close()
            raise
        return engine

    def statistics(self) -> dict[str, int | float | str]:
        return {
            "store_watches": self.store.watches,
            "nats_reconnects": self.jetstream.client.stats["reconnects"],
        }

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        await self.store.close()
        await self.log.close()
        await self.jetstream.close()


def _replicas(jetstream: JetStream) -> int:
    return jetstream.config.replicas or (3 if jetstream.clustered else 1)


def _check_version(jetstream: JetStream) -> None:
    if jetstream.version < _OLDEST:
        raise InvalidConfiguration(
            f"{jetstream.server_name} runs NATS {'.'.join(map(str, jetstream.version))}",
            hint=f"upgrade the servers to {'.'.join(map(str, _OLDEST))} or newer",
        )


async def _synced(config: NatsConfig) -> bool:
    """Return whether the members are known to sync what they store before they acknowledge it.

    Raises `InvalidConfiguration` if one does not, and `Unavailable` unless a majority answers: a node must be
    able to start while a member is down.
    """
    silent: list[Unavailable] = []
    for address in config.monitor:
        url = f"{address.rstrip('/')}/jsz?config=true"
        if not url.startswith(("http://", "https://")):
            raise InvalidConfiguration(
                f"{address!r} is not a monitoring address", hint="write http://host:8222"
            )
        try:
            answer: dict[str, Any] = json.loads(await aside(_read, url, config.connect_timeout_s))
        except (OSError, ValueError) as error:
            silent.append(Unavailable(f"{url} does not answer: {error}", outcome=Outcome.NOT_APPLIED))
            if len(silent) * 2 >= len(config.monitor):
                raise silent[0] from error
            continue
        if not (answer.get("config") or {}).get("sync_always"):
            raise InvalidConfiguration(
                f"{address} does not sync what it acknowledges: a power loss would lose it",
                hint="set `jetstream { sync_interval: always }`, or remove ?monitor= and guarantee less",
            )
    return bool(config.monitor)


def _read(url: str, timeout_s: float) -> bytes:
    with urllib.request.urlopen(url, timeout=timeout_s) as answer:  # noqa: S310 - the scheme was checked
        data: bytes = answer.read()
    return data


async def describe(url: str, *, entropy: Entropy) -> tuple[StoreGuarantees, None]:
    """Implement `DescribeEngine`."""
    jetstream = JetStream(NatsConfig.from_url(url), entropy)
    await jetstream.open()
    try:
        _check_version(jetstream)
        await jetstream.check_jetstream()
        store, _ = guarantees(replicas=_replicas(jetstream), synced=await _synced(jetstream.config))
    finally:
        await jetstream.close()
    return store, None


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> NatsEngine:
    """Open the engine at `nats://user:password@host:4222,host:4222`; see `NatsConfig.from_url`.

    Raises:
        InvalidConfiguration: the URL or the settings of the servers or streams cannot be right.
        PermissionDenied: the servers refuse the login.
        Unavailable: no server can be reached, or there is no leader.
    """
    return await NatsEngine.open(NatsConfig.from_url(url), entropy)
