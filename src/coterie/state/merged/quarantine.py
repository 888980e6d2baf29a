"""`Quarantine`: holds back the writes of a forgotten node that would undo what was collected without it.

Before the collector removes anything, it leaves a notice in the roster for each forgotten node. If such a
node returns, it exchanges nothing of the maps in its notice. It compares its unsent writes with a peer's
data, and withdraws the notice if they are harmless. Otherwise an operator decides.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Any

from ...errors import CoterieError, Unavailable
from ..crdt import meets_collected, unpack
from .contacts import Contacts
from .log import ReplicaLog
from .remote import RemoteReplica
from .roster import Roster
from .spec import MapSpec
from .storage import Storage
from .sync import Synchronizer

__all__ = ["Quarantine", "explanation"]

_log = logging.getLogger("coterie.replication")
_SHOWN_KEYS = 5
_SLICE = 500
_RETRY_S = 5.0


def explanation(roster: Roster, node: str) -> str:
    """Return why a node is quarantined and what to do, or "" if it is not."""
    if node not in roster.records or not (maps := roster.quarantined_maps(roster.records[node])):
        return ""
    return (
        f"{node} is quarantined: tombstones of {', '.join(maps)} were collected while it was forgotten, so "
        f"its unsent writes may undo removals. Merge them with `coterie maps accept TARGET {node}`, or "
        "discard them by moving its replica directory away"
    )


class Quarantine:
    """The returning node's side."""

    def __init__(
        self, maps: Mapping[str, MapSpec[Any]], contacts: Contacts, storage: Storage, sync: Synchronizer
    ) -> None:
        self._problem = ""
        self._maps, self._contacts, self._storage, self._sync = maps, contacts, storage, sync

    async def watch(self) -> None:
        """Wait a moment, then review. A review reads all keys, so one that has failed is repeated slowly."""
        await asyncio.sleep(_RETRY_S if self._problem else 0.5)
        await self.review()

    async def review(self) -> None:
        """Release the maps in which this node has nothing harmful."""
        roster = self._contacts.roster
        me, findings = roster.records[roster.me], list[str]()
        for name in roster.quarantined_maps(me):
            logs = list(map(self._sync.log, self._maps[name].logs))
            if not self._problem:
                self._sync.placement.distrust()
                for log in logs:  # Further additions must not continue a counter's total, which may be reset.
                    log.writer, log.lent_writer = self._storage.new_writer(), self._storage.new_writer()
            try:
                if keys := [key for log in logs for key in await self._harmful_keys(log, name)]:
                    findings.append("see " + ", ".join(map(repr, keys[:_SHOWN_KEYS])))
                else:
                    roster.set_quarantine(me, name, on=False)
            except CoterieError as error:
                findings.append(f"{name} cannot be compared: {error.message}")
        problem = f"{explanation(roster, me.name)} ({'; '.join(findings)})" if findings else ""
        if problem and problem != self._problem:
            _log.error("%s", problem)
        self._problem = problem

    async def _harmful_keys(self, log: ReplicaLog, name: str) -> list[str]:
        """Return the first few keys of a map whose unsent writes depend on something that was collected."""
        contacts, roster, found = self._contacts, self._contacts.roster, list[str]()
        table, we_saw = log.snapshot()
        holders = (roster.records[each] for each in roster.holders(log.name))
        peer = next(
            (RemoteReplica(each, contacts.messenger) for each in holders if not contacts.is_down(each)), None
        )
        they_saw = None
        for count, (key, packed) in enumerate(table.items(f"{name}/"), 1):
            ours = unpack(packed)
            if they_saw is None or not all(they_saw.covers(entry[1:3]) for entry in ours):
                if peer is None:
                    raise Unavailable("no other replica answers")
                theirs, they_saw = await peer.read(log.name, key, strict=True)
                if meets_collected(ours, we_saw, theirs, they_saw):
                    found.append(key)
            if len(found) == _SHOWN_KEYS:
                break
            if count % _SLICE == 0:
                await asyncio.sleep(0)
        return found
