"""Rescues orphans: queues the runs whose owner has died, or is not working on them.

This needs none of a run's code, so any node can do it. Only the few owners of the maintenance job react when
a node departs, because replacing n nodes would otherwise take n² queries. In case they miss a departure, each
node scans the owners of runs when it starts, and then at intervals that grow with the number of nodes, so
that the cluster as a whole scans at a constant rate.
"""

import asyncio
import logging
import math
from collections import deque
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
from ..runs.ready_queues import ReadyQueue
from ..runs.state import Status, StoredRun
from ..runs.storage import PAGE
from .active_runs import ActiveRuns
from .work_sharing import for_each, shares

_log = logging.getLogger("coterie.workflows")

_SEARCHERS = 3
"""How many nodes, on average, scan for departed owners in each poll interval."""
_RECHECK_S = 0.5
"""How often a node checks whether an owner that has dropped out of the cluster counts as gone by now."""
_MAX_LOST_CLAIMS = 1000
_IDLE_S = 60.0
"""A node that has had no run for this long checks only at this interval whether the Store assigns it any."""


class Rescuer:
    """Releases runs from owners that are not working on them, including this node."""

    def __init__(self, runs: Runs, active: ActiveRuns) -> None:
        self._runs = runs
        self._active = active
        self._storage = runs.storage
        self._me = runs.runtime.id
        self._membership = runs.runtime.block(MembershipBlock)
        self._time = runs.runtime.ports.clock.monotonic
        self._woken = asyncio.Event()
        self._departed: dict[str, None] = {}
        """The ids of the nodes that have left the cluster and may still own runs."""
        self._doubtful: dict[str, int] = {}
        """The runs that this node may own although it is not working on them. See `check`."""
        self._lost_claims: deque[bytes] = deque(maxlen=_MAX_LOST_CLAIMS)
        """The notes of the table's claims whose response was lost."""
        self._must_reconcile = False
        self._worked_at = -math.inf
        self._search_at = 0.0
        self._has_skipped_departures = False

    async def run(self) -> NoReturn:
        """Release orphans, forever."""
        self._search_at = 0.0
        reconciled_at = self._time()
        while True:
            self._woken.clear()
            now = self._time()
            await self._release_doubtful()
            if self._must_reconcile or now >= reconciled_at + self._reconcile_interval_s():
                await self._reconcile_owned()
                reconciled_at = now
            if self._membership.membership.joined:
                for owner in list(self._departed):
                    await self._release_all_of(owner)
                if now >= self._search_at:
                    self._search_at = now + self._search_interval_s()
                    for owner in await self._storage.owners():
                        await self._release_all_of(owner)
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
        is_responsible = self._runs.hints.timekeeping.is_mine
        if event.kind is EventKind.LEFT and event.member.workflows:
            if is_responsible:
                self._departed[event.member.id] = None
            else:
                self._has_skipped_departures = True
        if is_responsible and self._has_skipped_departures:  # Its predecessor may have left orphans.
            self._has_skipped_departures = False
            self._search_at = 0.0
            self._woken.set()
        if self._departed:  # The event may be that this node itself has rejoined.
            self._woken.set()

    def _search_interval_s(self) -> float:
        mean_polls = len(self._runs.nodes) / _SEARCHERS - 1
        return POLL_S * max(1.0, mean_polls * 2 * self._runs.entropy.random())

    async def _release_all_of(self, owner: str) -> None:
        """Release the runs of `owner` if it is gone. It stays in `_departed` until it owns no runs."""
        self._departed.pop(owner, None)
        if owner == self._me or owner in self._membership.membership.view.members:
            return
        self._departed[owner] = None
        paths = [each.path for each in await self._storage.owned_by(owner)]
        if not paths:
            del self._departed[owner]
        nodes = self._runs.hints.timekeepers()
        for first in range(0, len(paths), PAGE):
            if not await self._membership.liveness.is_gone(owner):
                return
            _log.info("the node %s left the cluster, so other nodes continue its runs", owner)
            owner_died = await self._runs.store.get(self._runs.keys.shutdown(owner)) is None
            for share in shares(paths[first : first + PAGE], nodes, self._me):
                await for_each(partial(self._release_orphan, owner=owner, owner_died=owner_died), share)

    async def _release_orphan(self, path: str, *, owner: str, owner_died: bool) -> None:
        stored = await self._runs.find_or_park(path)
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

    def check_lost_claim(self, note: bytes) -> None:
        """Release the runs that the table may have claimed with this note. None of them has begun."""
        self._lost_claims.append(note)
        self._must_reconcile = True
        self.record_activity()
        self._woken.set()

    async def refresh(self, path: str) -> None:
        """React to a change that another party may have made to a run that this node owns."""
        await self._active.knows_all_claims.wait()
        executor = self._active.executors.get(path)
        if executor is None:
            self.check(path)
        else:
            await executor.refresh()

    @property
    def may_own_runs(self) -> bool:
        """Whether the Store may assign runs to this node on which it has stopped working."""
        return bool(self._doubtful or self._lost_claims)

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
        if self._lost_claims:
            await retry_during_outage(self._reconcile_owned, self._runs.entropy.random)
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
        self._must_reconcile = False
        in_memory = set(self._active.executors)
        assigned = await self._storage.owned_by(self._me)
        await self._active.knows_all_claims.wait()
        unchanged = {each.path for each in assigned if not each.may_be_cancelled}
        unused = {each.path for each in assigned if each.note in self._lost_claims}
        dropped = {each.path for each in assigned} - in_memory - unused
        await for_each(self.refresh, sorted(in_memory - unchanged))
        await for_each(partial(self.release_own, is_unused=True), sorted(unused))
        await for_each(self.release_own, sorted(dropped)[:PAGE])

    async def release_own(
        self, path: str, unused_claims: Mapping[str, int] = {}, *, is_unused: bool = False
    ) -> None:
        """Release a run that the Store assigns to this node, unless the node is working on it."""
        if path in self._active:
            return
        stored = await self._runs.find_or_park(path)
        await self._active.knows_all_claims.wait()
        if path in self._active:
            return
        run = stored.run
        if run.ownership.owner == self._me:
            if run.ownership.claims in {unused_claims.get(path), self._doubtful.get(path)}:
                is_unused = True
            await self._release(stored, owner_died=False, was_interrupted=not is_unused)
        elif run.status is Status.QUEUED:  # The fetcher skipped the run while this node still worked on it.
            self._runs.hints.announce(run)
