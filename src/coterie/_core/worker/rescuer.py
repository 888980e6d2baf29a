"""Rescues orphans: queues the runs whose owner has died, or is not working on them.

This needs none of a run's code, so any node can do it. A node learns of most departures from membership
events. To find the rest, it scans the owners when it starts, and then at intervals that grow with the number
of nodes, so that the cluster as a whole scans at a constant rate.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping
from functools import partial
from typing import NoReturn

from ..cluster.members import EventKind, MemberEvent
from ..cluster.membership import MembershipBlock
from ..concurrency.background import wait_at_most
from ..effects import retry_during_outage
from ..runs import transitions
from ..runs.client import Runs
from ..runs.ending import finish_cleanup
from ..runs.hints import POLL_S
from ..runs.keys import after_all_under, first_segment, path_in_index
from ..runs.ready_queues import ReadyQueue
from ..runs.state import Status, StoredRun
from ..storage.reading import read_all
from .active_runs import ActiveRuns
from .work_sharing import PAGE, for_each, shares

__all__ = ["Rescuer"]

_log = logging.getLogger("coterie.workflows")

_SEARCHERS = 3
"""How many nodes, on average, scan for departed owners in each poll interval."""
_RECHECK_S = 0.5
"""How often a node checks whether an owner that has dropped out of the cluster counts as gone by now."""
_IDLE_S = 60.0
"""A node that has had no run for this long checks only at this interval whether the Store assigns it any."""


class Rescuer:
    """Releases runs from owners that are not working on them, including this node."""

    def __init__(self, runs: Runs, active: ActiveRuns) -> None:
        self._runs = runs
        self._active = active
        self._store = runs.store
        self._keys = runs.keys
        self._me = runs.runtime.id
        self._membership = runs.runtime.block(MembershipBlock)
        self._time = runs.runtime.ports.clock.monotonic
        self._woken = asyncio.Event()
        self._departed: dict[str, None] = {}
        """The ids of the nodes that have left the cluster and may still own runs."""
        self._doubtful: dict[str, int] = {}
        """The runs that this node may own although it is not working on them. See `check`."""
        self._worked_at = -math.inf

    async def run(self) -> NoReturn:
        """Release orphans, forever."""
        search_at = 0.0
        reconciled_at = self._time()
        while True:
            self._woken.clear()
            now = self._time()
            await self._release_doubtful()
            if now >= reconciled_at + self._reconcile_interval_s():
                await self._reconcile_owned()
                reconciled_at = now
            if self._membership.membership.joined:
                for owner in list(self._departed):
                    await self._release_all_of(owner)
                if now >= search_at:
                    await self._search_owners()
                    search_at = now + self._search_interval_s()
            if self._departed:
                await wait_at_most(self._woken, _RECHECK_S)
            else:
                await wait_at_most(self._woken, POLL_S)

    async def _release(self, stored: StoredRun, *, owner_died: bool, was_interrupted: bool) -> None:
        if stored.run.has_ended:
            await finish_cleanup(self._runs, stored)
            return
        queued = transitions.release(stored.run, owner_died=owner_died, was_interrupted=was_interrupted)
        await self._runs.replace(stored, queued)
        self._runs.hints.offer_to_all(ReadyQueue.of(queued), queued.workflow)

    # The runs of other nodes.

    def on_member_event(self, event: MemberEvent) -> None:
        """React to a change in the cluster's membership."""
        if event.kind is EventKind.LEFT and event.member.workflows:
            self._departed[event.member.id] = None
        if self._departed:  # The event may be that this node itself has rejoined.
            self._woken.set()

    def _search_interval_s(self) -> float:
        mean_polls = len(self._runs.nodes) / _SEARCHERS - 1
        return POLL_S * max(1.0, mean_polls * 2 * self._runs.entropy.random())

    async def _search_owners(self) -> None:
        after = ""
        while True:
            page = await self._store.scan(self._keys.owned, after=after, limit=1)
            if not page.entries:
                return
            owner = first_segment(page.entries[0].key, self._keys.owned)
            await self._release_all_of(owner)
            after = after_all_under(self._keys.owned, owner)

    async def _release_all_of(self, owner: str) -> None:
        """Release the runs of `owner` if it is gone. It stays in `_departed` until it owns no runs."""
        self._departed.pop(owner, None)
        if owner == self._me or owner in self._membership.membership.view.members:
            return
        self._departed[owner] = None
        nodes = [node.id for node in self._runs.nodes]
        prefix = self._keys.owned_by(owner)
        page = await self._store.scan(prefix, limit=PAGE)
        if not page.entries:
            del self._departed[owner]
            return
        while await self._membership.liveness.is_gone(owner):
            _log.info("the node %s is gone: its runs continue elsewhere", owner)
            owner_died = await self._store.get(self._keys.shutdown(owner)) is None
            for share in shares(page.entries, nodes, self._me):
                await for_each(partial(self._release_orphan, owner=owner, owner_died=owner_died), share)
            if not page.more:
                return
            page = await self._store.scan(prefix, after=page.entries[-1].key, limit=PAGE)

    async def _release_orphan(self, index: str, *, owner: str, owner_died: bool) -> None:
        stored = await self._runs.find(path_in_index(index))
        if stored.run.ownership.owner == owner:
            await self._release(stored, owner_died=owner_died, was_interrupted=True)

    # The runs of this node.

    def check(self, path: str, *, unused_claim: int = 0) -> None:
        """Release a run soon if the Store assigns it to this node, but the node is not working on it.

        `unused_claim` is the `Ownership.claims` value of a claim whose response was lost. No work was done
        under such a claim.
        """
        self._doubtful[path] = unused_claim or self._doubtful.get(path, 0)
        self._woken.set()

    async def refresh(self, path: str) -> None:
        """React to a change that another party may have made to a run that this node owns."""
        executor = self._active.executors.get(path)
        if executor is None:
            self.check(path)
        else:
            await executor.refresh()

    @property
    def may_own_runs(self) -> bool:
        """Whether the Store may assign runs to this node on which it has stopped working."""
        return bool(self._doubtful)

    def record_activity(self) -> None:
        """Record that this node has just claimed a run, or stopped working on one."""
        self._worked_at = self._time()

    async def _release_doubtful(self) -> None:
        doubtful = self._doubtful
        self._doubtful = {}
        try:
            await for_each(partial(self.release_own, unused_claims=doubtful), list(doubtful))
        except BaseException:
            for path, claim in doubtful.items():
                self.check(path, unused_claim=claim)
            raise

    async def release_unused_claims(self) -> None:
        """Release the runs whose claim got no response. Only this node knows that they have not begun."""
        unused = {path: claim for path, claim in self._doubtful.items() if claim}
        release = partial(self.release_own, unused_claims=unused)
        await retry_during_outage(partial(for_each, release, list(unused)), self._runs.entropy.random)

    def _reconcile_interval_s(self) -> float:
        if self._active.executors or self._time() - self._worked_at <= _IDLE_S:
            return POLL_S
        return _IDLE_S

    async def _reconcile_owned(self) -> None:
        """Reconcile the runs in memory with the runs that the Store assigns to this node.

        The two differ if a claim was applied late, or if a run was changed and the hint about it was lost.
        """
        in_memory = set(self._active.executors)
        entries = await read_all(self._store, self._keys.owned_by(self._me))
        assigned = {path_in_index(entry.key) for entry in entries}
        unchanged = {path_in_index(entry.key) for entry in entries if not entry.value}  # See `Runs.update`.
        await for_each(self.refresh, sorted(in_memory - unchanged))
        await for_each(self.release_own, sorted(assigned - in_memory)[:PAGE])

    async def release_own(self, path: str, unused_claims: Mapping[str, int] = {}) -> None:
        """Release a run that the Store assigns to this node, unless the node is working on it."""
        if path in self._active:
            return
        stored = await self._runs.find(path)
        if path in self._active:
            return
        run = stored.run
        if run.ownership.owner == self._me:
            is_unused = unused_claims.get(path) == run.ownership.claims
            await self._release(stored, owner_died=False, was_interrupted=not is_unused)
        elif run.status is Status.QUEUED:  # The fetcher skipped the run while this node still worked on it.
            self._runs.hints.announce(run)
