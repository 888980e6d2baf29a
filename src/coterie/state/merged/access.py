"""`Access`: takes an operation of a merged map to the right replicas. Quorums, hints and read repair."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncGenerator, Awaitable, Iterator, Sequence
from contextlib import aclosing, suppress
from typing import Any, TypeAlias

from ...errors import CoterieError, DeadlineExceeded, NotHereYet, Outcome, Unavailable
from ...kernel import Operations, Runtime
from ...ports.background import cancel_and_wait
from ...ports.context import current
from ..crdt import EMPTY, Dot, Entries, VersionVector, merge
from .contacts import Contacts
from .local import LocalReplica, Row, State
from .log import Mutator
from .remote import RemoteReplica
from .roster import digest_of
from .schema import incompatible
from .spec import MapSpec

__all__ = ["QUORUM_S", "Access", "Source", "quorum_s"]

Source: TypeAlias = LocalReplica | RemoteReplica

QUORUM_S = 5.0
_REPAIR_S = 1.0
_ROSTER_ATTEMPTS = 6


class Access:
    """The binding of every merged map. A mere caller has no `local` replica. Keys are stored as `map/key`."""

    def __init__(self, runtime: Runtime, contacts: Contacts, local: LocalReplica | None) -> None:
        self.operations: Operations = runtime.operations
        self._runtime, self._contacts, self._local = runtime, contacts, local
        self._roster, self._messenger = contacts.roster, contacts.messenger
        self._counters, self._clock = contacts.messenger.counters, contacts.messenger.clock
        self._remotes: dict[str, RemoteReplica] = {}

    def now(self) -> float:
        """Return the time for a write, in seconds since 1970."""
        return self._clock.now()

    async def read(self, mapping: MapSpec[Any], key: str, quorum: int) -> State:
        """Return the state of a key, merged from `quorum` replicas."""
        name, local = mapping.log_name(key), self._local
        if quorum == 1 and local is not None and not mapping.replicas:
            log = local.log(name)
            return log.get(key), log.seen
        read = self._read_all if quorum == mapping.replicas > 1 else self._read
        return await _before_deadline(read(name, key, quorum), Outcome.NOT_APPLIED)

    async def _read_all(self, name: str, key: str, quorum: int) -> State:
        """Ask every node, because a write with `write=1` may be a hint on any of them."""
        await self._contacts.refresh()
        roster, problems = self._roster, list[Unavailable]()
        for attempt in range(_ROSTER_ATTEMPTS):
            digest, owners = roster.digest, roster.owners(name)
            if len(owners) < quorum:
                raise self._too_few(name, f"{key!r} has only {len(owners)} of its {quorum} replicas", [])
            answers, problems, differing = dict[Source, State](), list[Unavailable](), list[Source]()
            # Hints move to the owners, so the owners come last.
            for names in ([each for each in roster.sharers(name) if each not in owners], owners):
                sources = list(map(self._source, names))
                replies = await asyncio.gather(*(e.peek(name, key) for e in sources), return_exceptions=True)
                for source, reply in zip(sources, replies, strict=True):
                    if isinstance(reply, Unavailable):
                        problems.append(reply)
                    elif isinstance(reply, BaseException):
                        raise reply
                    elif reply[1] != digest:
                        differing.append(source)
                    elif reply[0][1] or source.name in owners:
                        answers[source] = reply[0]
            if not differing and not problems:
                return await self._merge(name, answers)
            if not differing:
                break
            for source in differing:
                await self._contacts.meet([roster.records[source.name]])
            await asyncio.sleep(0.05 * attempt)
        self._counters.quorum_failures += 1
        reason = "" if problems else ", and they disagree about who the replicas are"
        raise self._too_few(name, f"read={quorum} of {key!r} needs every node{reason}", problems)

    async def _read(self, name: str, key: str, quorum: int) -> State:
        await self._contacts.refresh()
        attempts, problems = self._attempts(name), list[Unavailable]()
        answers: dict[Source, State] = {}

        async def ask_one() -> None:
            for source, strict in attempts:
                if source not in answers:
                    try:
                        answers[source] = await source.read(name, key, strict=strict)
                    except Unavailable as error:
                        problems.append(error)
                    else:
                        return

        if quorum == 1:
            await ask_one()
        else:  # One more than needed, so that a silent replica causes no delay.
            tasks = [asyncio.create_task(ask_one()) for _ in range(quorum + 1)]
            try:
                while len(answers) < quorum and (running := [each for each in tasks if not each.done()]):
                    for task in (await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED))[0]:
                        task.result()
            finally:
                await cancel_and_wait(tasks)
        if len(answers) < quorum:
            self._counters.quorum_failures += quorum > 1
            who = f"{len(answers)} of the {quorum} replicas needed to read" if quorum > 1 else "no replica of"
            raise self._too_few(name, f"{who} {key!r} answered", problems)
        return await self._merge(name, answers)

    async def _merge(self, name: str, answers: dict[Source, State]) -> State:
        (entries, seen), *others = answers.values()
        for theirs, they_saw in others:
            entries, seen = merge(entries, seen, theirs, they_saw), seen.copy()
            seen.join(they_saw)
        if others and any(held != entries for held, _ in answers.values()):
            await self._repair(name, list(answers), seen)
        return entries, seen

    async def _repair(self, name: str, sources: Sequence[Source], seen: VersionVector) -> None:
        """Make replicas that disagree sync now. Wait for this node's, so an update sees what was read."""
        self._counters.read_repairs += 1
        with suppress(TimeoutError):
            async with asyncio.timeout(_REPAIR_S):
                await asyncio.gather(*(source.repair(name) for source in sources), return_exceptions=True)
                if (local := self._local) and local in sources and local.name in self._roster.holders(name):
                    await local.log(name).wait_for(seen)

    async def write(self, mapping: MapSpec[Any], key: str, mutate: Mutator, quorum: int) -> State:
        """Change a key on one replica, and return once `quorum` replicas have the change on disk."""
        name, local = mapping.log_name(key), self._local
        if local is not None and not mapping.replicas:
            wait_s = quorum_s() if quorum > 1 else 0
            return await local.write(name, key, mutate, quorum=quorum, wait_s=wait_s, strict=False)
        # With one replica every read is a quorum, and would have to ask all nodes for hints.
        hints = local if quorum == 1 < mapping.replicas else None
        return await _before_deadline(self._write(name, key, mutate, quorum, hints), Outcome.UNKNOWN)

    async def _write(
        self, name: str, key: str, mutate: Mutator, quorum: int, hints: LocalReplica | None
    ) -> State:
        await self._contacts.refresh()
        problems = list[Unavailable]()
        for source, strict in self._attempts(name):
            if hints is not None and self._is_down(source):
                continue  # A hint is better than a timeout.
            try:
                return await source.write(name, key, mutate, quorum=quorum, wait_s=quorum_s(), strict=strict)
            except Unavailable as error:
                if error.outcome is not Outcome.NOT_APPLIED:
                    raise
                problems.append(error)
        unreachable = self._too_few(name, f"no replica of {key!r} answered", problems)
        if hints is None:
            raise unreachable
        return await hints.hint(name, key, mutate, unreachable)

    async def confirm(self, nodes: Sequence[str], name: str, key: str, quorum: int) -> None:
        """Wait until `quorum` replicas, and this node's if it has one, have what one of `nodes` has."""
        problems = []
        for source in map(self._source, nodes):
            try:
                await source.write(name, key, _no_change, quorum=quorum, wait_s=quorum_s(), strict=False)
                _, seen = await source.read(name, key, strict=False)
            except Unavailable as error:
                problems.append(error)
            else:
                return await self._repair(name, [source, self._local or source], seen)
        failure = self._too_few(name, f"an earlier update of {key!r} has not reached its replicas", problems)
        failure.outcome = Outcome.UNKNOWN
        raise failure

    async def scan(self, mapping: MapSpec[Any], prefix: str) -> AsyncGenerator[Row, None]:
        """Yield the keys that start with `prefix`, in order."""
        async with aclosing(_scan(await self._cover(mapping), prefix)) as rows:
            async for row in rows:
                yield row

    async def watch(self, mapping: MapSpec[Any], prefix: str) -> AsyncGenerator[Row | None, None]:
        """Yield all keys that start with `prefix`, then None, then each key that changes.

        It ends when changes may have been missed, or when partitions have moved.
        """
        cover, watcher = await self._cover(mapping), self._runtime.ports.entropy.identifier()
        revision, polls = self._roster.revision, dict[Source, asyncio.Task[list[Row] | None]]()
        try:
            for source, logs in cover.items():
                await source.subscribe(watcher, logs, prefix)
            async with aclosing(_scan(cover, prefix)) as existing:
                async for row in existing:
                    yield row
            yield None
            while not mapping.replicas or revision == self._roster.revision:
                polls = {each: polls.get(each) or asyncio.create_task(each.poll(watcher)) for each in cover}
                await asyncio.wait(polls.values(), return_when=asyncio.FIRST_COMPLETED)
                for source in [each for each, poll in polls.items() if poll.done()]:
                    if (rows := polls.pop(source).result()) is None:
                        return
                    for row in rows:
                        yield row
                await self._contacts.refresh()
        finally:
            for source in cover:
                source.unsubscribe(watcher)
            await cancel_and_wait(polls.values())

    async def _cover(self, mapping: MapSpec[Any]) -> dict[Source, list[str]]:
        """Choose one replica that answers for each log of a map."""
        if self._local is not None and not mapping.replicas:
            return {self._local: list(mapping.logs)}
        await self._contacts.refresh()
        cover: dict[Source, list[str]] = {}
        serving: dict[Source, dict[str, bool]] = {}
        problems = []
        for name in mapping.logs:
            for source, strict in self._attempts(name):
                if source not in serving:
                    try:
                        serving[source] = await source.serving(mapping.logs)
                    except Unavailable as error:
                        serving[source] = {}
                        problems.append(error)
                if name in serving[source] and (serving[source][name] or not strict):
                    cover.setdefault(source, []).append(name)
                    break
            else:
                raise self._too_few(name, f"no replica of the map {mapping.name!r} answered", problems)
        return cover

    def _attempts(self, log: str) -> Iterator[tuple[Source, bool]]:
        """Yield whom to ask for a log, and whether its copy must have caught up."""
        names = self._roster.owners(log)
        for record in () if names else self._roster.records.values():
            if name := self._roster.mismatched(record, log):
                raise incompatible(
                    name, f"the node {record.name}", self._roster.mismatches[record.name, name]
                )
        if "#" not in log:  # Callers spread over the nodes, and each stays with its own.
            names = tuple(sorted(names, key=lambda name: digest_of((self._runtime.id, name))))
        owners = sorted(map(self._source, names), key=lambda each: each is not self._local)
        sources = owners + [self._source(name) for name in self._roster.holders(log) if name not in names]
        down = [each for each in sources if self._is_down(each)]
        yield from ((each, True) for each in sources if each not in down)
        for name in self._roster.sharers(log):  # This process may not have heard of a claim yet.
            if (source := self._source(name)) not in sources and not self._is_down(source):
                yield source, True
        yield from ((each, False) for each in sources if each not in down and not self._is_down(each))
        yield from ((each, False) for each in down)

    def _too_few(self, log: str, message: str, problems: Sequence[Unavailable]) -> CoterieError:
        for problem in problems:
            if isinstance(problem, NotHereYet):
                return problem
        hint = "`coterie maps` shows which replicas are running and reachable"
        if down := sorted(name for name in self._roster.sharers(log) if self._is_down(self._source(name))):
            hint = f"bring back {', '.join(down[:5])}, or run `coterie maps forget` for a node that is lost"
        message += f": {problems[-1].message}" if problems else ""
        return Unavailable(message, hint=hint, outcome=Outcome.NOT_APPLIED)

    def _source(self, name: str) -> Source:
        if (local := self._local) is not None and name == local.name:
            return local
        records = self._roster.records
        if name not in self._remotes:  # One object for each node, or a quorum could count a node twice.
            self._remotes = {key: each for key, each in self._remotes.items() if key in records}
            self._remotes[name] = RemoteReplica(records[name], self._messenger)
        self._remotes[name].follow(records[name])
        return self._remotes[name]

    def _is_down(self, source: Source) -> bool:
        return isinstance(source, RemoteReplica) and (source.failing or self._contacts.is_down(source.record))


def _no_change(entries: Entries, _dot: Dot) -> tuple[None, Entries]:
    return None, entries


async def _scan(cover: dict[Source, list[str]], prefix: str) -> AsyncGenerator[Row, None]:
    scans = [source.scan(logs, prefix) for source, logs in cover.items()]
    heap: list[tuple[str, int, Entries]] = [("", index, EMPTY) for index in range(len(scans))]
    try:
        while heap:
            key, index, entries = heapq.heappop(heap)
            if key:
                yield key, entries
            if (row := await anext(scans[index], None)) is not None:
                heapq.heappush(heap, (row[0], index, row[1]))
    finally:
        for scan in scans:
            await scan.aclose()


def quorum_s() -> float:
    """Return how long to wait for a quorum. The caller should learn the reason before its deadline."""
    deadline = current().deadline
    return (
        QUORUM_S if deadline is None else min(QUORUM_S, 0.9 * (deadline - asyncio.get_running_loop().time()))
    )


async def _before_deadline(work: Awaitable[State], outcome: Outcome) -> State:
    timeout = asyncio.timeout_at(current().deadline)
    try:
        async with timeout:
            return await work
    except TimeoutError:
        if not timeout.expired():
            raise
        raise DeadlineExceeded("the replicas did not answer before the deadline", outcome=outcome) from None
