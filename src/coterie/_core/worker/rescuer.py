"""Moves runs to the ready queues when their timers fire or their owners are gone.

Requeuing needs none of a run's code, so any node can do it. In a large cluster only a few nodes, the
timekeepers, wake up for timers.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import Mapping
from functools import partial
from typing import NoReturn

from msgspec.structs import replace

from ..cluster.members import EventKind, MemberEvent
from ..cluster.membership import MembershipBlock
from ..cluster.timers import Timers
from ..concurrency.background import wait_at_most
from ..effects import retry_during_outage
from ..ports.store import Check
from ..runs.client import POLL_S
from ..runs.keys import path_in_index
from ..runs.state import RunHead, Status
from ..runs.writer import stale_pieces
from ..storage.commits import erase
from ..storage.reading import read_all
from .fetcher import PAGE, for_each, shares
from .node_runs import NodeRuns

__all__ = ["Requeuer"]

_log = logging.getLogger("coterie.workflows")

_GRACE_S = 0.02
"""How long other nodes leave a due timer to the timekeeper that it is assigned to."""
_FIRST_PAGE = 32
"""The size of a poll's first read. Most polls find only a few due timers ahead of many later ones."""
_SEARCHERS = 3
"""How many nodes, on average, scan for departed owners in each poll interval."""
_RECHECK_S = 0.5
"""How often a node checks whether an owner that has dropped out of the cluster counts as gone by now."""
_IDLE_S = 60.0
"""A node that has had no run for this long checks only at this interval whether the Store assigns it any."""


class Requeuer:
    """Makes runs ready, on behalf of `runner`."""

    def __init__(self, runner: NodeRuns) -> None:
        self._runner = runner
        self._store, self._keys, self._me = runner.store, runner.keys, runner.runtime.id
        self._membership = runner.runtime.block(MembershipBlock)
        self._time = runner.runtime.ports.clock.monotonic
        self._has_timers = asyncio.Event()
        self._has_orphans = asyncio.Event()
        self._gone: dict[str, None] = {}
        """The ids of the nodes that have left the cluster and may still own runs."""
        self._doubtful: dict[str, int] = {}
        """The runs that this node may own although it is not working on them. See `check`."""
        self._worked_at = -math.inf

    def wake_timer_loop(self) -> None:
        """Wake the timer loop, because a timer may be due before the next poll."""
        self._has_timers.set()

    def check(self, path: str, *, unused_claim: int = 0) -> None:
        """Release a run soon if the Store assigns it to this node, but the node is not working on it.

        `unused_claim` is the `RunHead.claims` value of a claim whose response was lost. No work was done
        under such a claim.
        """
        self._doubtful[path] = unused_claim or self._doubtful.get(path, 0)
        self._has_orphans.set()

    @property
    def may_own_runs(self) -> bool:
        """Whether the Store may assign runs to this node on which it has stopped working."""
        return bool(self._doubtful)

    def note_work(self) -> None:
        """Record that this node has just claimed a run or stopped working on one."""
        self._worked_at = self._time()

    def note_event(self, event: MemberEvent) -> None:
        """React to a change in the cluster's membership."""
        if event.kind is EventKind.LEFT and event.member.workflows:
            self._gone[event.member.id] = None
        if self._gone:  # The event may be that this node itself has rejoined.
            self._has_orphans.set()
        if self._runner.timekeeping.is_mine:
            self._has_timers.set()

    # Timers.

    async def fire_timers(self) -> NoReturn:
        """Make runs ready when their timers are due, and cancel runs that time out, forever."""
        runner = self._runner
        timers = Timers(self._store, runner.clock, self._keys.timers)
        while True:
            self._has_timers.clear()
            wake_at = await self._fire_due(timers)
            wait_s = wake_at - runner.clock.time() if runner.timekeeping.is_mine else math.inf
            await wait_at_most(self._has_timers, min(POLL_S * runner.timekeeping.rounds, wait_s))

    async def _fire_due(self, timers: Timers) -> float:
        """Fire this node's share of the due timers, and any that other nodes have left overdue.

        Returns the time at which to check again.
        """
        runner, wake_at, after = self._runner, math.inf, ""
        while True:
            due = await timers.due(PAGE, after=after, first=PAGE if after else _FIRST_PAGE)
            if due.entries:
                keepers = [node.id for node in runner.timekeeping.owners if node.workflows]
                own, *others = shares([entry.key for entry in due.entries], keepers, self._me)
                for index in itertools.chain(*others):
                    if (free_at := timers.read(index)[0] + _GRACE_S) <= runner.clock.time():
                        own.append(index)
                    else:
                        wake_at = min(wake_at, free_at)
                await for_each(self._fire, own)
            if not due.more:
                return min(wake_at, due.next_at)
            after = due.entries[-1].key

    async def _fire(self, index: str) -> None:
        if self._keys.is_timeout(index):
            await self._runner.time_out(path_in_index(index))
            return
        head, version = await self._runner.find(path_in_index(index))
        if self._keys.index(head) == index:
            await self._make_ready(head, version, head.released(head.due))

    async def _make_ready(self, head: RunHead, version: int, ready: RunHead) -> None:
        await self._store.commit(self._keys.change(head, version, ready))
        self._runner.share(ready.ready_queue, ready.workflow)

    # Orphans: runs whose owner is not working on them.

    async def release_orphans(self) -> NoReturn:
        """Release the runs of departed nodes, and runs that this node owns but has dropped, forever.

        A node learns of most departures from membership events. To find the rest, it scans the owners when it
        starts, and then at intervals that grow with the number of nodes, so that the cluster as a whole scans
        at a constant rate.
        """
        runner, search_at, compared_at = self._runner, 0.0, self._time()
        while True:
            self._has_orphans.clear()
            doubtful, now, self._doubtful = self._doubtful, self._time(), {}
            try:
                await for_each(partial(self.release_own, unused_claims=doubtful), [*doubtful])
            except BaseException:
                for path, claim in doubtful.items():
                    self.check(path, unused_claim=claim)
                raise
            is_idle = not runner.runs and compared_at > now - _IDLE_S > self._worked_at
            if now >= compared_at + POLL_S and not is_idle:
                await self._reconcile_owned()
                compared_at = now
            if self._membership.membership.joined:
                for owner in tuple(self._gone):
                    await self._release_all_of(owner)
                if now >= search_at:
                    await self._search_owners()
                    spread = max(0.0, len(runner.nodes) / _SEARCHERS - 1) * 2 * runner.entropy.random()
                    search_at = now + POLL_S * max(1.0, spread)
            await wait_at_most(self._has_orphans, _RECHECK_S if self._gone else POLL_S)

    async def release_unused_claims(self) -> None:
        """Release the runs whose claim got no response. Only this node knows that they have not begun."""
        unused = {path: claim for path, claim in self._doubtful.items() if claim}
        release = partial(self.release_own, unused_claims=unused)
        await retry_during_outage(partial(for_each, release, [*unused]), self._runner.entropy.random)

    async def _reconcile_owned(self) -> None:
        """Reconcile the runs in memory with the runs that the Store assigns to this node.

        The two differ if a claim was applied late, or if a run was changed and the hint about it was lost.
        """
        runner = self._runner
        known = {*runner.runs}
        entries = await read_all(self._store, f"{self._keys.owned}{self._me}/")
        owned = {path_in_index(entry.key): entry.value for entry in entries}
        await for_each(runner.refresh, sorted(path for path in known if owned.get(path) != b""))
        await for_each(self.release_own, [path for path in owned if path not in known][:PAGE])

    async def release_own(self, path: str, unused_claims: Mapping[str, int] = {}) -> None:
        """Release a run that the Store assigns to this node, unless the node is working on it."""
        runner = self._runner
        if path in runner.runs or path in runner.claiming:
            return
        head, version = await runner.find(path)
        if path in runner.runs or path in runner.claiming:
            return
        if head.owner == self._me:
            await self._release(
                head, version, has_died=False, has_begun=unused_claims.get(path) != head.claims
            )
        elif head.ready:  # The dispatcher skipped the run while this node was still working on it.
            runner.announce(head)

    async def _search_owners(self) -> None:
        after = ""
        while entries := (await self._store.scan(self._keys.owned, after=after, limit=1)).entries:
            owner = entries[0].key[len(self._keys.owned) :].partition("/")[0]
            await self._release_all_of(owner)
            after = f"{self._keys.owned}{owner}0"  # "0" sorts right after "/": skip to the next owner.

    async def _release_all_of(self, owner: str) -> None:
        """Release the runs of `owner` if it is gone. It stays in `_gone` until it owns no runs."""
        self._gone.pop(owner, None)
        if owner == self._me or owner in self._membership.membership.view.members:
            return
        self._gone[owner] = None
        prefix, after, ids = f"{self._keys.owned}{owner}/", "", [node.id for node in self._runner.nodes]
        while True:
            page = await self._store.scan(prefix, after=after, limit=PAGE)
            if not (page.entries or after):
                del self._gone[owner]
                return
            if not await self._membership.liveness.is_gone(owner):
                return
            _log.info("the node %s is gone: its runs continue elsewhere", owner)
            has_died = await self._store.get(self._keys.shutdown(owner)) is None
            for share in shares([entry.key for entry in page.entries], ids, self._me):
                await for_each(partial(self._release_orphan, owner, has_died), share)
            if not page.more:
                return
            after = page.entries[-1].key

    async def _release_orphan(self, owner: str, has_died: bool, index: str) -> None:
        head, version = await self._runner.find(path_in_index(index))
        if head.owner == owner:
            await self._release(head, version, has_died=has_died)

    async def _release(self, head: RunHead, version: int, *, has_died: bool, has_begun: bool = True) -> None:
        """Take a run from its owner and make it ready, ahead of the runs started since it began."""
        if head.has_ended:
            await self._clean_up(head, version)
        elif head.status is Status.RUNNING:
            takeovers = head.takeovers + 1 if has_died else 0
            is_orphaned = has_begun or head.is_orphaned
            ready = replace(head.released(head.began), takeovers=takeovers, is_orphaned=is_orphaned)
            await self._make_ready(head, version, ready)

    async def _clean_up(self, head: RunHead, version: int) -> None:
        """Delete the leftover entries of a finished run, completing a cleanup that its owner began."""
        keys, path = self._keys, head.path
        prefixes = keys.journal(path, head.turn), keys.output_pages(path)
        pages = [entry.key for prefix in prefixes for entry in await read_all(self._store, prefix)]
        pieces = await stale_pieces(self._store, keys, path, head.arguments, head.result, head.journal)
        index = keys.index(replace(head, status=Status.RUNNING))
        await erase(self._store, [*pages, *pieces, index], (Check(keys.head(path), version),))
