"""Re-encrypts maps and schedules with their current keys, and finds what else still needs an old key."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Any

import msgspec

from ..errors import Conflict, CorruptData, NotFound, Unavailable
from ..events import Topic
from ..events.dead_letters import records_within
from ..kernel import Attempts, Declarations, Runtime
from ..kernel.reading import pages
from ..ports.codec.encryption import ENCRYPTED, EncryptionKeys, key_id
from ..ports.store import Check, Commit, Entry, Put
from ..state.merged.block import ReplicationBlock, keys_by_log, stored_key_ids
from ..state.merged.maps import MergedMap
from ..state.strong import StrongMap
from ..state.strong.deadlines import deadline_of, with_deadline, without_deadline
from ..work.schedules import Schedules
from ..work.workflows import Workflow
from ..work.workflows.keys import Keys
from ..work.workflows.payloads import pieces_of
from ..work.workflows.records import read_head

__all__ = ["Finding", "keys_of", "rekey"]


class Finding(msgspec.Struct, frozen=True, order=True):
    """How many values of a place were found under a key that is not the current one."""

    place: str
    key: str
    """The id of the key, or `none` for values that are not encrypted."""
    state: str
    """`rewritten`, `remaining` or `unreadable`."""
    values: int


def keys_of(app: Declarations) -> list[EncryptionKeys]:
    """Return the keys of everything that an app encrypts."""
    kinds: tuple[Any, ...] = (StrongMap, MergedMap, Topic, Workflow)
    found = [each.encrypt for kind in kinds for each in app.declared(kind).values()]
    return [keys for keys in (*found, app.result_keys) if keys is not None]


async def rekey(runtime: Runtime, *, dry_run: bool = False) -> list[Finding]:
    """Rewrite each entry of a map, and each schedule, that is not under its current key. Nodes may run.

    Each entry is replaced by compare-and-set, so this loses no write, and can be interrupted and repeated.
    Events and the journals of runs never change, so they are only counted.
    """
    app, rekeying = runtime.app, _Rekeying(runtime, dry_run=dry_run)
    maps, topics = app.declared(StrongMap).values(), app.declared(Topic).values()
    retired = {id_ for keys in keys_of(app) for id_ in keys.retired()}
    for mapping in maps:
        await rekeying.rewrite(mapping)
    for schedules in app.declared(Schedules).values():
        await rekeying.rewrite_schedules(schedules)
    # Events move between the outbox and the Log, in both directions. So look at the Store before and after.
    before = await rekeying.count_records(retired)
    for topic in topics:
        for each in topic.with_dead_letters:
            await rekeying.count_events(each)
    for name in {w.base for w in app.declared(Workflow).values() if w.encrypt and not w.encrypt.decrypt_only}:
        await rekeying.count_unencrypted_runs(name)
    if app.declared(MergedMap):
        await rekeying.count_copies(runtime.block(ReplicationBlock))
    found = rekeying.found + (before | await rekeying.count_records(retired))
    return sorted(Finding(place, id_.hex() or "none", state, n) for (place, id_, state), n in found.items())


class _Rekeying:
    def __init__(self, runtime: Runtime, *, dry_run: bool) -> None:
        self.found: Counter[tuple[str, bytes, str]] = Counter()
        self._runtime = runtime
        self._store = runtime.ports.store
        self._dry_run = dry_run

    async def rewrite(self, mapping: StrongMap[Any]) -> None:
        if mapping.encrypt is None:
            return
        await self._rewrite_all(mapping, f"{self._runtime.app.name}/map/{mapping.name}/")

    async def _rewrite_all(self, mapping: StrongMap[Any], prefix: str) -> None:
        async for page in pages(self._store, prefix):
            states = await asyncio.gather(*(self._rewrite(mapping, entry) for entry in page))
            for entry, state in zip(page, states, strict=True):
                if state:
                    self.found[f"map {mapping.name}", key_id(without_deadline(entry.value)), state] += 1

    async def _rewrite(self, mapping: StrongMap[Any], entry: Entry | None) -> str:
        """Return the `state` of the entry afterwards; empty if there was nothing to do."""
        async for _ in Attempts(self._runtime.ports.entropy):
            if entry is None:
                return ""
            try:
                value = mapping.sealed(entry.key, mapping.opened(entry))
            except CorruptData:
                return "unreadable"
            if key_id(value) == key_id(without_deadline(entry.value)):
                return ""
            if self._dry_run:
                break
            value = with_deadline(value, deadline_of(entry))
            try:
                unchanged = Check(entry.key, entry.version)
                await self._store.commit(Commit((Put(entry.key, value, entry.lease),), (), (unchanged,)))
            except Conflict:
                entry = await self._store.get(entry.key)
            else:
                return "rewritten"
        return "remaining"

    async def rewrite_schedules(self, schedules: Schedules[*tuple[Any, ...]]) -> None:
        if (keys := schedules.workflow.encrypt) is None:
            return
        for path, id_ in (await schedules.key_ids()).items():
            if id_ != keys.current():
                with suppress(NotFound):  # It was removed meanwhile.
                    self.found[f"schedules {schedules.name}", id_, await self._reseal(schedules, path)] += 1

    async def _reseal(self, schedules: Schedules[*tuple[Any, ...]], path: str) -> str:
        if self._dry_run:
            return "remaining"
        try:
            await schedules.rekey(path)
        except CorruptData:
            return "unreadable"
        return "rewritten"

    async def count_events(self, topic: Topic[Any]) -> None:
        if topic.encrypt is None:
            return
        publisher = topic.binding()
        await publisher.create()
        for partition in range(topic.partitions):
            bounds = await publisher.log.bounds(publisher.name, partition)
            async for stored in records_within(publisher, partition, bounds):
                id_ = key_id(stored.record.value)
                if id_ != topic.encrypt.current():
                    self.found[f"topic {topic.name}", id_, "remaining"] += 1

    async def count_copies(self, block: ReplicationBlock) -> None:
        """Count what eventual and causal maps have under other keys. The nodes rewrite that by themselves."""
        runtime, found = self._runtime, list[tuple[str, str, bytes]]()
        current = {log: keys.current() for log, keys in keys_by_log(block.maps.values()).items() if keys}
        for node, report in (await block.reports()).items() if current else ():
            if report is None:
                raise Unavailable(f"{node} did not say which keys its copies need", hint="try again")
            found += [(log, f"copy of {log} on {node}", id_) for log, id_ in report.key_ids]
        for log in current:
            found += [(log, f"map {log}", id_) async for id_ in stored_key_ids(runtime, log)]
        self.found.update(
            (place, id_, "remaining") for log, place, id_ in found if current.get(log, id_) != id_
        )

    async def count_unencrypted_runs(self, workflow: str) -> None:
        async for page in pages(self._store, f"{Keys(self._runtime.app.name).runs}{workflow}/"):
            for kept in (read_head(entry.value).arguments for entry in page if entry.key.endswith("/")):
                first = (await self._store.scan(at, limit=1)).entries if (at := pieces_of(kept)) else ()
                if not key_id(first[0].value if first else kept):
                    self.found[f"workflow {workflow}", b"", "remaining"] += 1

    async def count_records(self, retired: set[bytes]) -> Counter[tuple[str, bytes, str]]:
        """Count the values within the blocks' own records: runs, journals and the outbox.

        This looks for the six bytes that such a value begins with, so it needs to know no record's layout.
        """
        found: Counter[tuple[str, bytes, str]] = Counter()
        if retired:
            async for page in pages(self._store, f"{self._runtime.app.name}/"):
                for entry in page:
                    block = entry.key.split("/")[1]
                    if block not in {"map", "copies", "schedules"}:
                        for id_ in retired:
                            found[f"{block} records", id_, "remaining"] += entry.value.count(ENCRYPTED + id_)
        return found
