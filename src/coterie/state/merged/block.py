"""What a node makes of eventual and causal maps."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from ...errors import Conflict, InvalidConfiguration, NotFound, Outcome, Unavailable
from ...kernel import Block, Runtime
from ...kernel.detection import DetectionBlock
from ...kernel.membership import MembershipBlock
from ...kernel.telemetry import Family
from ...kernel.tenancy import tenant_prefix
from ...ports.background import Background, wait_at_most
from ...ports.codec import EncryptionKeys
from ...ports.repeats import Repeats
from ..crdt.shapes import shape_of
from .access import Access
from .causal import CausalAccess
from .contacts import Contacts
from .directories import Orphans, open_storage
from .frontier import Frontier
from .garbage import COLLECT_S, Collector
from .inspection import Inspector
from .local import LocalReplica
from .maps import MergedMap
from .messenger import Counters, Messenger
from .once import Once
from .quarantine import Quarantine, explanation
from .registry import Registry
from .remote import ReplicaServer
from .roster import Replica, ReplicaState, Roster, claims_of, read_roster
from .schema import check_layout, check_types, incompatible
from .skew import CheckedClock
from .storage import Storage, family_of
from .sync import Synchronizer

__all__ = ["ReplicationBlock", "families_of"]

_log = logging.getLogger("coterie.replication")

REPLACE_AFTER_S = 300.0
"""After this long without a sign of a node, others rebuild its partitions."""
FORGET_AFTER_S = 3600.0
"""After this long, nobody waits for a node that has stopped and handed off all its writes."""
_CATCH_UP_S = 120.0
_START_S = 2.0
_LEAVE_S = 2.0


class ReplicationBlock(Block):
    """Keeps this node's replicas. On a mere caller, it finds those of the nodes."""

    name = "replication"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.maps: Mapping[str, MergedMap[Any]] = runtime.app.declared(MergedMap)
        self.contacts: Contacts = Contacts(runtime, replicates=bool(runtime.node and self.maps))
        self.roster: Roster = self.contacts.roster
        self.messenger: Messenger = self.contacts.messenger
        self._layouts = {name: each.layout for name, each in self.maps.items()}
        self.registry: Registry = Registry(runtime, self.roster, self._layouts)
        self.counters: Counters = self.messenger.counters
        self.roster.shapes = {name: shape_of(each.kind) for name, each in self.maps.items()}
        self.clock: CheckedClock = self.messenger.clock
        self.edge_maps: set[str] = set()
        """The maps that edge nodes may write to."""
        self._collector: Collector | None = None
        self.storage: Storage | None = None
        """This and the next two are None on a mere caller."""
        self.sync: Synchronizer | None = None
        self.local: LocalReplica | None = None
        self._membership = runtime.block(MembershipBlock).membership
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=10.0)
        self._time = asyncio.get_running_loop().time
        self._seed, self._former_name = runtime.name, ""
        self._inspector: Inspector | None = None
        self._frontier: Frontier | None = None
        self._started_at = float("-inf")
        self._missing_since: dict[str, float] = {}
        self._repeats = Repeats()

    async def open(self) -> None:
        if self.runtime.node and self.maps:
            await self._open_replica()
        eventual = Access(self.runtime, self.contacts, self.local)
        causal = CausalAccess(self.runtime, self.contacts, self.local, self._frontier)
        for each in self.maps.values():
            self.runtime.bindings[Access, each] = causal if each.consistency == "causal" else eventual
            # A transaction asks for the binding of a strong map.
            self.runtime.bindings.refuse(each, each.no_transactions)

    async def _open_replica(self) -> None:
        runtime, contacts = self.runtime, self.contacts
        storage = self.storage = await open_storage(runtime, families_of(self.maps.values()), self.clock.now)
        self._load_roster(storage)
        logs = [name for each in self.maps.values() for name in each.logs]
        self.sync = sync = Synchronizer(runtime, storage, contacts, self.registry, logs)
        self.local = LocalReplica(sync, self.roster, self.counters)
        self.runtime.bindings[Once] = Once(runtime, contacts, storage)
        server = ReplicaServer(self.local, self.messenger, storage.new_writer)
        self._collector = Collector(
            runtime,
            contacts,
            storage,
            sync,
            maps=self.maps,
            edge_maps=self.edge_maps,
            finish_loans=server.finish_loans,
        )
        self._inspector = Inspector(runtime, contacts, storage, sync, self._background)
        await self.contacts.meet(self.contacts.strangers())
        running = [each for each in self.roster.records.values() if each.id in self._membership.view.members]
        for record in running:
            check_layout(self.maps, record, f"the node {record.name}")
        self.roster.shapes = await check_types(self.maps, storage, self.roster, running)
        # The first reads must see what was imported.
        await Orphans(self.runtime, storage, self.roster).adopt()
        if causal := [name for name, each in self.maps.items() if each.consistency == "causal"]:
            self._frontier = Frontier(contacts, self.registry, sync, causal[0])
            await self.registry.update()

    def _load_roster(self, storage: Storage) -> None:
        if "roster" not in storage.meta:
            return
        name, records = read_roster(storage.meta["roster"])
        self.roster.merge(records)
        former = next(record for record in records if record.name == name)
        check_layout(self.maps, former, str(storage.directory))
        if not self.runtime.config.name and name != self.runtime.name:
            self._seed, self._former_name = former.seed, name

    async def run(self) -> None:
        if self.storage is None or self.sync is None:
            return
        runtime, storage, sync = self.runtime, self.storage, self.sync
        me = Replica(
            runtime.name, runtime.id, runtime.address, self._seed, self._layouts, runtime.config.zone
        )
        started, claims = int(runtime.ports.clock.time()), claims_of(sync.placement.claimed)
        if self._former_name:  # This node has all its data, and takes over its claims in the same moment.
            if self.roster.records[self._former_name].state > ReplicaState.AWAY:
                sync.placement.distrust()
            self.roster.mark(self._former_name, ReplicaState.FORGOTTEN)
        self.roster.on_change, self._started_at = sync.follow_roster, self._time()
        self.roster.announce(
            msgspec.structs.replace(me, shapes=self.roster.shapes, started=started, claims=claims)
        )
        self.messenger.serve("roster", list[Replica], self._answer_roster)
        self.messenger.serve("key_ids", object, self._answer_key_ids)
        sync.wake()
        period_s = runtime.config.gossip_s or 0.5
        self._repeat("anti-entropy", period_s, partial(self._run_round, sync))
        self._repeat(
            "looking for replicas", 2 * period_s, lambda: self.contacts.meet(self.contacts.strangers())
        )
        self._repeat("maintaining the replica", 1, partial(self._maintain, storage, sync))
        if self._collector is not None:
            self._repeat("collecting garbage", COLLECT_S, self._collector.run_round)
        self._repeat("adopting unused replicas", 5, Orphans(runtime, storage, self.roster).adopt)
        if any(each.replicas for each in self.maps.values()):
            self._background.run("moving partitions", sync.placement.run)
        if any(self._layouts.values()):
            self._repeat("registering the replica", 1, self.registry.update)
        if self._frontier is not None:
            self._repeat("searching for what sessions miss", 0, self._frontier.search)
        quarantine = Quarantine(self.maps, self.contacts, storage, sync)
        with suppress(TimeoutError):
            async with asyncio.timeout(_START_S):
                await self.contacts.meet(self.contacts.strangers())
                await sync.settle(pushed=False)
                await quarantine.review()
                while self._behind() or sync.placement.awaits_release:
                    await wait_at_most(sync.progress, 0.02)
        self._repeat("reviewing a quarantine", 0, quarantine.watch)
        await sync.placement.release()

    def _repeat(self, name: str, period_s: float, work: Callable[[], Awaitable[object]]) -> None:
        async def repeat() -> None:
            while True:
                await work()
                await asyncio.sleep(period_s)

        self._background.run(name, repeat)

    async def _run_round(self, sync: Synchronizer) -> None:
        if (detector := self.runtime.block(DetectionBlock).detector) is not None:
            detector.gossip.loads.digest = sync.digest()
        sync.run_round(detector.gossip.loads.digest_of if detector else lambda _id: 0)
        if (rival := self.roster.rival) is not None:
            if rival.id != self.runtime.id and self._repeats.admit(rival.id, self._time()):
                _log.warning(
                    "a replica at %s has or had this node's name: names must be unique", rival.address
                )
            self.roster.announce(self.roster.records[self.roster.me])
        for (node, name), reason in self.roster.mismatches.items():
            if node in sync.peers and sync.peers[node].reachable and self._repeats.admit(name, self._time()):
                _log.error("replication is suspended: %s", incompatible(name, f"the node {node}", reason))
        self._give_up_on_missing(sync)

    def _give_up_on_missing(self, sync: Synchronizer) -> None:
        """Only members do this: a node that is cut off must not conclude that it is the last."""
        membership, now = self._membership, self._time()
        self._missing_since = {
            name: self._missing_since.get(name, now)
            for name, peer in sync.peers.items()
            if membership.joined and not peer.reachable and peer.record.id not in membership.view.members
        }
        for name, since in self._missing_since.items():
            state = self.roster.records[name].state
            if state is ReplicaState.ACTIVE and now - since > REPLACE_AFTER_S:
                _log.warning("%s is gone; if it will not return, run `coterie maps forget` for it", name)
                self.roster.mark(name, ReplicaState.AWAY)
            elif state is ReplicaState.STOPPED and now - since > FORGET_AFTER_S:
                self.roster.mark(name, ReplicaState.FORGOTTEN)

    async def _maintain(self, storage: Storage, sync: Synchronizer) -> None:
        if self.local is not None:
            self.local.expire()
        await sync.placement.release()
        await storage.maintain()
        for log in list(storage.logs.values()):
            # A node that is stopping keeps its copies: it will probably be back soon.
            if self.roster.records[self.roster.me].state is ReplicaState.ACTIVE and sync.handed_off(log):
                await log.drop(partial(sync.handed_off, log))
                self.counters.handoffs += not log.seen

    async def _save_roster(self) -> None:
        if self.storage is not None:
            await self.storage.save_roster(self.roster)

    async def _answer_roster(self, records: list[Replica]) -> list[Replica]:
        self.roster.merge(records)
        await self._save_roster()
        return list(self.roster.records.values())

    async def replicas(self) -> list[Replica]:
        """Return the nodes that keep replicas, including those that are cut off or stopped."""
        await self.contacts.refresh()
        records = sorted(self.roster.records.items())
        return [record for _, record in records if record.state is not ReplicaState.FORGOTTEN]

    async def forget(self, name: str) -> None:
        """Stop waiting for a node, and rebuild its partitions elsewhere. If it returns, it joins again.

        Raises `NotFound`, `Conflict` if the node is running, and `Unavailable` if no node answers.
        """
        record = await self._find(name)
        if name == self.roster.me or await self.contacts.meet([record]):
            raise Conflict(f"{name} is running, so it would join again at once", hint="stop it first")
        self.roster.mark(name, ReplicaState.FORGOTTEN)
        await self._publish(f"{name} is forgotten")

    async def accept(self, name: str) -> None:
        """End a node's quarantine. Raises as `forget` does, but `Conflict` if it is not quarantined."""
        record = await self._find(name)
        if record.state is ReplicaState.FORGOTTEN or not (maps := self.roster.quarantined_maps(record)):
            raise Conflict(f"{name} is not quarantined, or has not returned", hint="see `coterie maps`")
        for each in maps:
            self.roster.set_quarantine(record, each, on=False)
        await self._publish(f"{name} is accepted")

    async def _find(self, name: str) -> Replica:
        if self.sync is None and not await self.contacts.meet(self.contacts.everybody()):
            raise Unavailable("no node with replicas answered", hint="start one", outcome=Outcome.NOT_APPLIED)
        if name not in self.roster.records:
            known = ", ".join(record.name for record in await self.replicas())
            raise NotFound(f"there is no replica called {name!r}", hint=f"there are: {known}")
        return self.roster.records[name]

    async def _publish(self, news: str) -> None:
        await self._save_roster()
        if self.sync is None and not await self.contacts.meet(self.contacts.everybody()):
            raise Unavailable(f"no node confirmed that {news}", hint="try again")

    async def stored_bytes(self, tenant: str) -> int:
        """Return the size of one copy of a tenant's keys and values."""
        access, total = Access(self.runtime, self.contacts, self.local), 0
        if self.storage is not None:
            await self.storage.flush()
        for name, each in self.maps.items():
            if each.per_tenant:
                async for key, entries in access.scan(each, f"{name}/{tenant_prefix(each, tenant)}"):
                    total += len(key) + len(entries.encode())
        return total

    async def old_keys(self) -> list[tuple[str, bytes]]:
        """Return the files that need an outdated encryption key, each with that key's id.

        Raises `Unavailable` if a replica does not answer, because it might not start without an old key.
        """
        current = {name: keys.current() for name, keys in families_of(self.maps.values()).items() if keys}
        found: list[tuple[str, bytes]] = []
        hint = "start each node that has a replica, or run `coterie maps forget` for it"
        if current and not await self.replicas():
            raise Unavailable("no node is running to say which keys its replica needs", hint=hint)
        for record in await self.replicas() if current else ():
            try:
                needed = await self.messenger.ask(record, "key_ids", None, list[tuple[str, bytes]])
            except Unavailable as error:
                raise Unavailable(f"{record.name} did not say which keys it needs", hint=hint) from error
            found += [
                (f"{name} on {record.name}", id_) for name, id_ in needed if current.get(name, id_) != id_
            ]
        return found

    async def _answer_key_ids(self, _: object) -> list[tuple[str, bytes]]:
        return [] if self.storage is None else sorted(self.storage.key_ids)

    def _behind(self) -> bool:
        """Return whether a peer that answers has changes that this node has lacked since it started."""
        sync, roster = self.sync, self.roster
        owned = [log for each in self.maps.values() for log in each.logs if roster.me in roster.owners(log)]
        if sync is None:
            return False
        # While a peer is missing, a partition may stay incomplete for long. The rest of the node works.
        missing = any(each.failures for each in sync.peers.values())
        return not all(list(map(sync.is_current if missing else sync.serves, owned)))

    def status(self) -> Mapping[str, Any]:
        return {} if self._inspector is None else self._inspector.status()

    def collect(self) -> Iterable[Family]:
        return () if self._inspector is None else self._inspector.collect()

    def not_ready(self) -> Iterable[str]:
        if problem := explanation(self.roster, self.roster.me):
            yield problem
        if self._time() < self._started_at + _CATCH_UP_S:
            if self._behind():
                yield "the node's replicas are still catching up with its peers"
            else:
                self._started_at = float("-inf")

    async def retire(self) -> None:
        """Hand partitions to their next owners while this node can still serve them."""
        if (sync := self.sync) is None or not any(each.replicas for each in self.maps.values()):
            return
        await self._hand_off(ReplicaState.AWAY, self.runtime.config.drain_s / 2)
        await sync.placement.move(self.runtime.config.drain_s / 4)

    async def drain(self, timeout_s: float) -> None:
        await self._hand_off(ReplicaState.ACTIVE, timeout_s)

    async def leave(self) -> None:
        if self.storage is None or self.sync is None or self.roster.me not in self.roster.records:
            return
        await self._hand_off(ReplicaState.AWAY, _LEAVE_S)
        sync, peers = self.sync, self.sync.peers.values()
        await sync.placement.release()  # Its own writes may have kept it ahead of the owners until now.
        logs = [log for log in self.storage.logs.values() if log.seen]
        if any(all(peer.lacks(log) for peer in peers) for log in logs):
            if any(peer.record.state is ReplicaState.ACTIVE for peer in peers):
                _log.warning("some writes are only in %s: start a node on it again", self.storage.directory)
        elif not sync.placement.claimed and all(sync.handed_off(log) for log in logs if "#" in log.name):
            await self._hand_off(ReplicaState.STOPPED, _LEAVE_S / 2)
        await self._save_roster()

    async def _hand_off(self, state: ReplicaState, timeout_s: float) -> None:
        """Tell the peers of `state`, and send them all that they lack."""
        if self.sync is not None and (me := self.roster.records.get(self.roster.me)):
            if me.state < state:
                self.roster.mark(me.name, state)
            self.sync.wake()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self.sync.settle(pushed=True)

    async def close(self) -> None:
        self.roster.on_change = lambda: None
        await self._background.stop()
        if self.sync is not None:
            await self.sync.close()
        await self.messenger.channels.close()
        if self.storage is not None:
            await self.storage.close()


def families_of(maps: Iterable[MergedMap[Any]]) -> dict[str, EncryptionKeys | None]:
    """Return the encryption keys of each family of logs, as `Storage` takes them."""
    families: dict[str, EncryptionKeys | None] = {}
    for each in maps:
        if families.setdefault(family_of(each.logs[0]), each.encrypt) is not each.encrypt:
            raise InvalidConfiguration(
                f"the causal map {each.name!r} is not encrypted like the other causal maps",
                hint="they are stored together: pass the same encrypt= to all of them",
            )
    return families
