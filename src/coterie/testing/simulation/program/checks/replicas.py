"""Checks the reads of eventual and causal maps during a simulation, and their convergence at its end."""

import asyncio
import socket
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import reduce
from typing import Any

from coterie._core.kernel.runtime import Block
from coterie.replicated.crdt import CrdtEntries, Delta, Dot, render
from coterie.replicated.merged.access.binding import MergedBinding
from coterie.replicated.merged.access.local import Written
from coterie.replicated.merged.access.maps import MergedMap
from coterie.replicated.merged.access.tokens import Dependencies
from coterie.replicated.merged.block import ReplicationBlock
from coterie.replicated.merged.state.changes import Mutator
from coterie.replicated.merged.state.durable import WriteObserver

from ....history import MODELS
from ....history.operations import show
from ...tape import Stream
from ...world import World
from ..recording.entries import RecordedOperation
from ..recording.history import SimulationHistory
from .broken import BrokenPromise
from .merged_oracle import CausalPast, KeyHistory

_POLL_S = 0.5


class ReplicaLedger(WriteObserver):
    """Records the writes to eventual and causal maps, and checks reads and replicas against them.

    An operation that is given a causal token must see every write that the token's source had seen.
    """

    def __init__(self, world: World, history: SimulationHistory, settle_s: float) -> None:
        self.broken: BrokenPromise | None = None
        self.checks: Counter[str] = Counter()
        """The number of checks made, by kind of check."""
        self.keys: defaultdict[str, KeyHistory] = defaultdict(KeyHistory)
        self.history: SimulationHistory = history
        self._world = world
        self._settle_s = settle_s
        self._nodes: dict[str, ReplicationBlock] = {}
        self._pasts: dict[object, CausalPast] = {}
        self._writes = 0
        world._replace_disk = self._replace_disk

    def block(self) -> type[Block]:
        """Return a node component that reports its host's operations on eventual and causal maps here."""
        attach = self._attach

        class Recording(Block):
            name = "recording"

            async def open(self) -> None:
                if self.runtime.app.declared(MergedMap):  # An old version may have no merged maps.
                    attach(self.runtime.block(ReplicationBlock))

        return Recording

    def _attach(self, block: ReplicationBlock) -> None:
        bindings = block.runtime.bindings
        for mapping in block.maps.values():
            bindings[MergedBinding, mapping] = _RecordedAccess(bindings[MergedBinding, mapping], self)
        if block.storage is not None:
            self._nodes[socket.gethostname()] = block
            for log in block.storage.logs.values():  # This also catches the compactor's writes.
                log.observers.append(self)

    def _replace_disk(self, host: str, stream: Stream) -> str:
        """Randomly wipe a node's replica or replace it with another node's, unless it has unsent writes.

        Returns a phrase for the description of the fault, or "" if nothing was changed.
        """
        storages = {name: each.storage for name, each in self._nodes.items() if each.storage is not None}
        own = storages.pop(host, None)
        disk = self._world.host(host).disk
        if own is None or any(each.view.changes for each in own.logs.values()) or not stream.chance(0.6):
            return ""
        if disk.failing or disk.capacity is not None:
            return ""
        for path in [each for each in disk.files if each.startswith(f"{own.directory}/")]:
            disk.remove(path)
        source = stream.choose(["", *storages])
        if source:
            theirs = f"{storages[source].directory}/"
            for path, file in self._world.host(source).disk.files.items():
                if path.startswith(theirs):
                    disk.write(
                        disk.create(f"{own.directory}/{path.removeprefix(theirs)}"), 0, bytes(file.data)
                    )
        disk.sync_all()
        return f", with a clone of the replica of {source}" if source else ", with an empty replica"

    def staged(self, key: str, dot: Dot, before: CrdtEntries, after: CrdtEntries) -> None:
        self._writes += 1
        self.keys[key].add(dot, before, after, self._writes)

    def past(self, tokens: Iterable[object]) -> CausalPast:
        """Return the writes that an operation must see if it is given these causal tokens."""
        return reduce(CausalPast.join, (self._pasts.get(each, CausalPast()) for each in tokens), CausalPast())

    def returned(self, token: str, past: CausalPast) -> None:
        """Record the causal past that `token` stands for, joined with that of any equal, earlier token."""
        self._pasts[token] = self.past([token]).join(past)

    def has_given_up(self) -> bool:
        """Return whether any node has timed out waiting for the writes that a causal token depends on."""
        return any(each.messenger.counters.lost_dependencies for each in self._nodes.values())

    def judged(self, promise: str, broken: BrokenPromise | None) -> None:
        """Count one check of a guarantee, and keep its violation if that is the first."""
        self.checks[promise] += 1
        if self.broken is None:
            self.broken = broken

    def node(self, host: str) -> ReplicationBlock | None:
        """Return the replication component of `host`, or None if the host keeps no replicas."""
        return self._nodes.get(host)

    async def settle(self) -> None:
        """Wait until all replicas agree and have every acknowledged write, or else record a violation."""
        world = self._world
        settle_s = self._settle_s
        began_s = world.time
        while (broken := next(self._differences(), None)) and world.time < began_s + settle_s:
            if world.time > began_s + settle_s / 6 and world.members is not None:
                world.members.recall()  # A node that left during a partition may have the only copy.
            await asyncio.sleep(_POLL_S)
        if self.broken is None:
            self.broken = broken
        self.checks["keys that converged"] += 0 if broken else len(self.keys)

    def _differences(self) -> Iterator[BrokenPromise]:
        nodes = {name: each for name, each in self._nodes.items() if self._world.host(name).running}
        for key, key_history in self.keys.items():
            reads = []
            name = key.partition("/")[0]
            acknowledged = [each for each in key_history.writes.values() if each.acknowledged]
            declared = {host: block.maps[name] for host, block in nodes.items() if name in block.maps}
            for host, mapping in declared.items():
                follower = nodes[host].followers.get(mapping._log)
                if follower is not None:
                    entries = follower.replica.view.get(key)
                    read = self.history.begin(host, "read", key)
                    self.history.ok(read, f"{_text(entries)} from {[entry[1:3] for entry in entries]}")
                    reads.append(read.interval())
                    broken = key_history.check(read, entries, acknowledged)
                    if broken:
                        yield broken
            verdict = MODELS["convergence"].decide(reads)
            if verdict.anomaly:
                yield BrokenPromise("merged maps: diverged", verdict.sentence, verdict.witness)
        for host, block in nodes.items():
            for follower in block.followers.values():
                unsent = follower.replica.view.changes
                if unsent:
                    sentence = f"{host} cannot deliver {len(unsent)} changes of {follower.replica}"
                    yield BrokenPromise("merged maps: undelivered", sentence)


class _RecordedAccess:
    """Wraps a map's `MergedBinding` to record and check each read and write."""

    def __init__(
        self, inner: MergedBinding, ledger: ReplicaLedger, needs: Dependencies | None = None
    ) -> None:
        self._inner = inner
        self._ledger = ledger
        self._needs = needs

    def after(self, needs: Dependencies) -> _RecordedAccess:
        return _RecordedAccess(self._inner.after(needs), self._ledger, needs)

    def _past(self) -> CausalPast:
        return self._ledger.past(self._needs.given if self._needs else ())

    def _check_causality(
        self, key: str, noted: RecordedOperation, entries: CrdtEntries, past: CausalPast, written: int = 0
    ) -> CausalPast:
        """Check that a causal operation saw the writes in `past`. Return `past` plus the writes it read."""
        ledger = self._ledger
        key_history = self._ledger.keys[key]
        if self._needs is None:
            return past
        if any(past) and not self._needs.stale and not ledger.has_given_up():
            ledger.judged("operations after tokens", key_history.check_session(noted, entries, past))
        past = key_history.shown_by(entries, past)
        ledger.returned(self._needs.token, past.join(CausalPast(written)))
        return past

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)

    @contextmanager
    def _recording(self, f: str, key: str) -> Iterator[RecordedOperation]:
        history = self._ledger.history
        noted = history.begin(socket.gethostname(), f, key)
        history.add(noted, history.merged)
        try:
            yield noted
        except BaseException as error:
            history.error(noted, error)
            raise

    async def read(self, mapping: MergedMap[Any], key: str, *, fresh: bool) -> CrdtEntries:
        ledger = self._ledger
        past = self._past()
        key_history = ledger.keys[key]
        durable = [each for each in key_history.writes.values() if each.is_durable] if fresh else []
        with self._recording("get", key) as noted:
            entries = await self._inner.read(mapping, key, fresh=fresh)
        ledger.history.ok(noted, _text(entries))
        if durable:
            ledger.judged("fresh reads", key_history.check(noted, entries, durable, "fresh"))
        self._check_causality(key, noted, entries, past)
        return entries

    async def write(self, mapping: MergedMap[Any], key: str, mutate: Mutator, *, durable: bool) -> Written:
        ledger = self._ledger
        past = self._past()
        key_history = ledger.keys[key]
        earlier = [each for each in key_history.writes.values() if each.is_durable] if durable else []
        drafts: list[CrdtEntries] = []

        def drafted(before: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
            drafts.append(before)
            return mutate(before, dot)

        with self._recording("update", key) as noted:
            entries, dot = await self._inner.write(mapping, key, drafted, durable=durable)
        ledger.history.ok(noted, _text(entries))
        before = drafts[-1]
        write = key_history.writes.get(dot) if dot else None
        if earlier:
            ledger.judged("fresh reads", key_history.check(noted, before, earlier, "fresh"))
        if dot and not write:
            ledger.broken = BrokenPromise(
                "merged maps: lost", f"no replica stored an update of {key!r}", (noted.interval(),)
            )
        past = self._check_causality(key, noted, before, past, write.bit if write else 0)
        if write:
            ledger.checks["acknowledged writes"] += 1
            write.acknowledged = noted
            write.past = past
            write.is_durable = durable
        return entries, dot

    async def write_once(self, *args: Any, **options: Any) -> CrdtEntries:
        """Forward an exactly-once write unchecked, but record that its token inherits the given tokens."""
        past = self._past()
        entries = await self._inner.write_once(*args, **options)
        if self._needs is not None:
            self._ledger.returned(self._needs.token, past)
        return entries


def _text(entries: CrdtEntries) -> str:
    return show(render(entries)) if len(entries) <= 8 else f"{len(entries)} entries"
