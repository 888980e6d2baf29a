"""Records what a universe does with eventual and causal maps, and checks the replicas at its end."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import reduce
from typing import Any

from coterie._core.kernel.runtime import Block
from coterie.replicated.crdt import CrdtEntries, Delta, Dot, render
from coterie.replicated.merged.access import MergedBinding
from coterie.replicated.merged.block import ReplicationBlock
from coterie.replicated.merged.changes import Mutator
from coterie.replicated.merged.durable import WriteObserver
from coterie.replicated.merged.local import Written
from coterie.replicated.merged.maps import MergedMap
from coterie.replicated.merged.tokens import Dependencies

from ...history import MODELS
from ...history.operations import show
from ..tape import Stream
from ..world import World
from .broken import Broken
from .evidence import Noted
from .merged import KeyHistory, Past
from .notebook import Notebook

__all__ = ["ReplicaLedger"]

_POLL_S = 0.5


class ReplicaLedger(WriteObserver):
    """Judges each read as it happens. An operation inherits the pasts of those whose tokens it is given."""

    def __init__(self, world: World, book: Notebook, settle_s: float) -> None:
        self.broken: Broken | None = None
        self.checks: Counter[str] = Counter()
        """How often each promise was checked."""
        self.keys: defaultdict[str, KeyHistory] = defaultdict(KeyHistory)
        self.book: Notebook = book
        self._world = world
        self._settle_s = settle_s
        self._nodes: dict[str, ReplicationBlock] = {}
        self._pasts: dict[object, Past] = {}
        self._writes = 0
        world.replace_disk = self._replace_disk

    def block(self) -> type[Block]:
        """Return a block that records the merged maps of its host."""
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
            for log in block.storage.logs.values():  # The keeper writes, too.
                log.observers.append(self)

    def _replace_disk(self, host: str, stream: Stream) -> str:
        """Give a node an empty replica, or a clone of another's. One with a tail keeps its own."""
        storages = {name: each.storage for name, each in self._nodes.items() if each.storage is not None}
        own, disk = storages.pop(host, None), self._world.host(host).disk
        if own is None or any(each.view.changes for each in own.logs.values()) or not stream.chance(0.6):
            return ""
        if disk.failing or disk.capacity is not None:
            return ""
        for path in [each for each in disk.files if each.startswith(f"{own.directory}/")]:
            disk.remove(path)
        if source := stream.choose(["", *storages]):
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

    def past(self, tokens: Iterable[object]) -> Past:
        """Return what an operation has to see that is given these tokens."""
        return reduce(Past.join, (self._pasts.get(each, Past()) for each in tokens), Past())

    def returned(self, token: str, past: Past) -> None:
        """Note the past of an operation that has returned `token`. Equal tokens owe all of their pasts."""
        self._pasts[token] = self.past([token]).join(past)

    def has_given_up(self) -> bool:
        """Return whether a node has waited a minute for a token's changes, and has gone on without them."""
        return any(each.messenger.counters.lost_dependencies for each in self._nodes.values())

    def judged(self, promise: str, broken: Broken | None) -> None:
        """Count a check, and keep the first broken promise."""
        self.checks[promise] += 1
        self.broken = self.broken or broken

    def node(self, host: str) -> ReplicationBlock | None:
        """Return the replicas of a host."""
        return self._nodes.get(host)

    async def settle(self) -> None:
        """Wait until all replicas agree and reflect every acknowledged write, or note that they do not."""
        world, settle_s = self._world, self._settle_s
        began_s = world.time
        while (broken := next(self._differences(), None)) and world.time < began_s + settle_s:
            if world.time > began_s + settle_s / 6 and world.members is not None:
                world.members.recall()  # A node that left during a partition may have the only copy.
            await asyncio.sleep(_POLL_S)
        self.broken = self.broken or broken
        self.checks["keys that converged"] += 0 if broken else len(self.keys)

    def _differences(self) -> Iterator[Broken]:
        nodes = {name: each for name, each in self._nodes.items() if self._world.host(name).running}
        for key, history in self.keys.items():
            reads, name = [], key.partition("/")[0]
            acknowledged = [each for each in history.writes.values() if each.acknowledged]
            declared = {host: block.maps[name] for host, block in nodes.items() if name in block.maps}
            for host, mapping in declared.items():
                if (follower := nodes[host].followers.get(mapping.log)) is not None:
                    entries, read = follower.replica.view.get(key), self.book.begin(host, "read", key)
                    self.book.ok(read, f"{_text(entries)} from {[entry[1:3] for entry in entries]}")
                    reads.append(read.interval())
                    if broken := history.check(read, entries, acknowledged):
                        yield broken
            if (verdict := MODELS["convergence"].decide(reads)).anomaly:
                yield Broken("merged maps: diverged", verdict.sentence, verdict.witness)
        for host, block in nodes.items():
            for follower in block.followers.values():
                if tail := follower.replica.view.changes:
                    sentence = f"{host} cannot deliver {len(tail)} changes of {follower.replica}"
                    yield Broken("merged maps: undelivered", sentence)


class _RecordedAccess:
    """Stands between a map and its `MergedBinding`."""

    def __init__(
        self, inner: MergedBinding, ledger: ReplicaLedger, needs: Dependencies | None = None
    ) -> None:
        self._inner, self._ledger, self._needs = inner, ledger, needs

    def after(self, needs: Dependencies) -> _RecordedAccess:
        return _RecordedAccess(self._inner.after(needs), self._ledger, needs)

    def _past(self) -> Past:
        return self._ledger.past(self._needs.given if self._needs else ())

    def _judge(self, key: str, noted: Noted, entries: CrdtEntries, past: Past, written: int = 0) -> Past:
        """Check that a causal operation has seen `past`. Return what it has seen, without its own write."""
        ledger, history = self._ledger, self._ledger.keys[key]
        if self._needs is None:
            return past
        if any(past) and not self._needs.stale and not ledger.has_given_up():
            ledger.judged("operations after tokens", history.check_session(noted, entries, past))
        past = history.shown_by(entries, past)
        ledger.returned(self._needs.token, past.join(Past(written)))
        return past

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    @contextmanager
    def _noted(self, f: str, key: str) -> Iterator[Noted]:
        book = self._ledger.book
        book.add(noted := book.begin(socket.gethostname(), f, key), book.merged)
        try:
            yield noted
        except BaseException as error:
            book.error(noted, error)
            raise

    async def read(self, mapping: MergedMap[Any], key: str, *, fresh: bool) -> CrdtEntries:
        ledger = self._ledger
        past, history = self._past(), ledger.keys[key]
        durable = [each for each in history.writes.values() if each.is_durable] if fresh else []
        with self._noted("get", key) as noted:
            entries = await self._inner.read(mapping, key, fresh=fresh)
        ledger.book.ok(noted, _text(entries))
        if durable:
            ledger.judged("fresh reads", history.check(noted, entries, durable, "fresh"))
        self._judge(key, noted, entries, past)
        return entries

    async def write(self, mapping: MergedMap[Any], key: str, mutate: Mutator, *, durable: bool) -> Written:
        ledger = self._ledger
        past, history = self._past(), ledger.keys[key]
        earlier = [each for each in history.writes.values() if each.is_durable] if durable else []
        drafts: list[CrdtEntries] = []

        def drafted(before: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
            drafts.append(before)
            return mutate(before, dot)

        with self._noted("update", key) as noted:
            entries, dot = await self._inner.write(mapping, key, drafted, durable=durable)
        ledger.book.ok(noted, _text(entries))
        before, write = drafts[-1], dot and history.writes.get(dot)
        if earlier:
            ledger.judged("fresh reads", history.check(noted, before, earlier, "fresh"))
        if dot and not write:
            ledger.broken = Broken(
                "merged maps: lost", f"no replica stored an update of {key!r}", (noted.interval(),)
            )
        past = self._judge(key, noted, before, past, write.bit if write else 0)
        if write:
            ledger.checks["acknowledged writes"] += 1
            write.acknowledged, write.past, write.is_durable = noted, past, durable
        return entries, dot

    async def write_once(self, *args: Any, **options: Any) -> CrdtEntries:
        """The keeper makes this write, so it is not judged. But its token stands for those that it got."""
        past, entries = self._past(), await self._inner.write_once(*args, **options)
        if self._needs is not None:
            self._ledger.returned(self._needs.token, past)
        return entries


def _text(entries: CrdtEntries) -> str:
    return show(render(entries)) if len(entries) <= 8 else f"{len(entries)} entries"
