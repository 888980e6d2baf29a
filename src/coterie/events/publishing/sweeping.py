"""`Sweeper`: wakes the outbox relays that have missed a notification, so that idle relays need not poll."""

from collections.abc import AsyncIterator, Mapping
from typing import NoReturn

from coterie._core.cluster.clock import ClusterClock
from coterie._core.cluster.maintenance import MaintenanceJob
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import ChangeBatch
from coterie._core.storage.reading import follow

from ..storage.keys import RELAY, TopicKeys
from .outbox import TopicOutbox, staged_at

_SWEEP_S = 5.0


class Sweeper:
    """Scans the outboxes of all topics periodically, and wakes the relays that have events to move."""

    def __init__(self, runtime: Runtime, keys: TopicKeys, outboxes: Mapping[str, TopicOutbox]) -> None:
        self._store = runtime.ports.store
        self._clock = runtime.bindings[ClusterClock]
        self._keys = keys
        self._outboxes = outboxes
        self._job = MaintenanceJob(
            runtime, lambda member: any(unit.startswith(f"{RELAY}/") for unit in member.units)
        )

    async def sweep(self) -> NoReturn:
        """Keep scanning for outbox events whose publisher failed to notify their relay, and wake it."""
        while True:
            await self._job.turn(_SWEEP_S)
            if not self._job.is_mine and not any(each.relays for each in self._outboxes.values()):
                continue
            async for outbox, partition, _ in self._first_events(self._keys.outboxes):
                self._wake(outbox, partition)
            async for outbox, partition, key in self._first_events(self._keys.delayed):
                if staged_at(key) <= self._clock.time() + _SWEEP_S * (self._job.rounds + 1):
                    self._wake(outbox, partition)

    async def _first_events(self, prefix: str) -> AsyncIterator[tuple[TopicOutbox, int, str]]:
        """Yield the outbox, partition and first key of each partition that has events under `prefix`."""
        after = ""
        while entries := (await self._store.scan(prefix, after=after, limit=1)).entries:
            topic, partition, _ = entries[0].key.removeprefix(prefix).split("/", 2)
            after = f"{prefix}{topic}/{partition}/~"
            if topic in self._outboxes:
                yield self._outboxes[topic], int(partition), entries[0].key

    def _wake(self, outbox: TopicOutbox, partition: int) -> None:
        if partition in outbox.relays or self._job.is_mine:
            outbox.wake(partition)

    async def follow_layouts(self) -> NoReturn:
        """Wake a topic's relays whenever its layout changes, so that they record new partition splits."""

        def apply(batch: ChangeBatch) -> None:
            for change in batch.changes:
                outbox = self._outboxes.get(change.key.removeprefix(self._keys.layouts))
                if outbox:
                    for wake in outbox.relays.values():
                        wake()

        await follow(self._store, self._keys.layouts, apply)
