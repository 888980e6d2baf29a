"""`Runner`: works on runs on one node, and takes over those that have no owner.

Nodes find work in the Store. Each polls every few seconds for runs that are due, and looks for the runs of a
member when that leaves the cluster. A node that starts a run works on it itself.

In a large cluster only a few nodes, the timekeepers, poll that often for due runs and wake for timers. They
tell each other node when its share is due.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import zlib
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn
from weakref import WeakValueDictionary

import msgspec

from ...errors import Conflict, CorruptData, CoterieError, NotFound, Outcome, TimedOut, outcome_of
from ...kernel import Runtime, Step, read_all
from ...kernel.commits import erase, joined
from ...kernel.executions import OUTAGES, patiently
from ...kernel.members import Event, EventKind, Member
from ...kernel.telemetry import Counter, Meter, WorkKind
from ...kernel.timers import Timers
from ...ports.background import cancel_and_wait, wait_at_most
from ...ports.store import Check, Commit, Put
from ...state.strong.draft import Draft
from .definition import WorkflowDefinition
from .keys import path_in_index
from .ownership import stale_pieces
from .places import Places
from .predecessors import Predecessors
from .queues import Queue
from .records import Head, Status, read_head
from .run import Run
from .runs import POLL_S, WAKE, Runs, lenders_here
from .workload import MAX_RUNS, STILL, THREADS, WORKERS, Workload

__all__ = ["RUNS", "Runner"]

RUNS: WorkKind = WorkKind(
    name="workflow",
    title="Runs",
    labels=("workflow",),
    count=("coterie_workflows_total", "Runs that ended or were parked on the node."),
    errors=("coterie_workflow_errors_total", "Runs that failed or were parked."),
    duration=("coterie_workflow_duration_seconds", "Time from a run's start to its end."),
    buckets_s=(0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300, 1200, 3600, 21_600, 86_400, 604_800, 2_592_000),
)

_log = logging.getLogger("coterie.workflows")

_PAGE = 500
"""How many runs a node takes at once."""
_AT_ONCE = 20
"""How many runs of a queue one commit takes, if the engine allows it."""
_KEYS_PER_RUN = 6
"""To take a run from a queue: its head and its place, a check of each, and its old and its new index."""
_HEAD_START_S = 0.05
"""How long this node leaves the places in a queue to the one that it has told of them."""
_LOOK_S = 0.5
"""How long a node that is asked about a run waits for the Store."""
_DOUBT_S = 0.1
"""How long after a claim without an answer a node looks whether it has committed. Many share one look."""
_LEND_S = 1.0
"""How often a run tries to lend its place, while something prevents that."""
_MAX_TAKEOVERS = 20
"""A run is parked after this many takeovers in a row without a new record. It is for a body that kills its
node: the supervisor finds a step that does much sooner."""
_GRACE_S = 0.02
"""When a timer fires, the other nodes leave the run to the node it is assigned to for this long."""
_SEARCHERS = 3
"""How many nodes search all owners in the time of a poll, on average."""
_FIRST_PAGE = 32
"""Most polls find only a few due runs, ahead of many that sleep."""
_IDLE_S = 60.0
"""After this time without a run, a node asks only at this interval whether the Store assigns it any."""


class Runner(Runs):
    """The runs that this node works on."""

    def __init__(self, runtime: Runtime, workflows: Mapping[str, WorkflowDefinition[..., Any]]) -> None:
        super().__init__(runtime, workflows)
        self.runs: dict[str, Run] = {}
        """By path."""
        self._context = copy_context()
        """What each run starts with. A run that begins at once must not see the variables of its caller."""
        pools = {name: workflow.pool for name, workflow in workflows.items() if workflow.pool}
        self.workload: Workload = Workload(self.runs, runtime, pools)
        self._predecessors = Predecessors(runtime, self._is_still_working)
        self.events: Counter = Counter(
            "coterie_workflow_events_total",
            "Runs of workflows: started, adopted, and how they ended.",
            ("workflow", "event"),
        )
        self.meters: dict[str, Meter] = {name: Meter(RUNS) for name in workflows}
        self._loans: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By lender: whose turn it is to borrow its place."""
        self._claiming: set[str] = set()
        self._in_doubt = asyncio.Event()
        """Whether a claim has got no answer, so that this node may own a run without knowing it."""
        self._names = {workflow.base for workflow in workflows.values()}
        self._has_tasks = any(workflow.kind == "task" for workflow in workflows.values())
        self._searched_all = self._busy_at = -math.inf
        self._telling: set[str] = set()
        """The ids of the nodes that are being told of their shares."""
        self._claims = itertools.count()
        self._turns = itertools.count(1)
        self._last_turn: dict[str, int] = {}
        """By queue or pool: the number of the turn in which this node last took one of its runs."""
        self._retired: tuple[Run, ...] = ()
        self._has_recorded_shutdown = False
        self._due = asyncio.Event()
        self._orphaned = asyncio.Event()
        self._gone: dict[str, None] = {}
        """The nodes that have left the cluster, and may still own runs."""
        self._has_places = asyncio.Event()
        """Whether a queue may have a place for a run that waits."""

    def _claimed_at_start(self, head: Head) -> Head:
        begins = head.ready and not head.queue and self.workload.could_take(head.workflow, "")
        return self._owned(head) if begins and not 0 < head.expires <= head.created else head

    async def _commit_start(self, draft: Draft, step: Step, head: Head) -> bool:
        claimed = head.status is Status.RUNNING and self.keys.head(head.path) in draft.puts
        committing = self.commit(draft, step, head.id.encode())
        return await self._claim(committing, [head] if claimed else [], adopted=False)

    def _started(self, head: Head) -> None:
        self.events.add((head.workflow, "started"))

    async def _settled(self, path: str) -> Head:
        lending = None
        if lenders := lenders_here():
            lending = self._background.run("lending a place in a queue", partial(self._lend, path, lenders))
        try:
            if (run := self.runs.get(path)) is not None:
                await run.over.wait()
                if run.head.is_settled:
                    return run.head
            return await super()._settled(path)
        finally:
            if lending is not None:
                lending.cancel()

    async def _lend(self, path: str, lenders: Mapping[str, str]) -> None:
        """If a run waits in a queue, give it the place of the run that waits for it. Ends by cancellation."""
        queue = self.queues.get((await self.read(path)).queue)
        if queue is None or (lender := lenders.get(queue.name)) is None:
            return
        places, turn = Places(self.store, self.keys, queue), self._loans.setdefault(lender, asyncio.Lock())
        while True:
            with suppress(Conflict):
                async with turn:
                    head, version = await self.find(path)
                    if not head.needs_place:
                        return
                    if head.queued and (loan := await places.lend(self.clock.time(), lender, head, version)):
                        await self.store.commit(loan)
                        self._announce(msgspec.structs.replace(head, queued=False))
                        await asyncio.Event().wait()  # The next borrower's turn comes when this one ends.
                await asyncio.sleep(_LEND_S)

    def _announce(self, head: Head) -> None:
        if head.can_time_out and head.ends_at - self.clock.time() < POLL_S:
            self._expect_timer(head)
        if head.queued:
            self._share(head.queue)
        elif head.status is Status.DUE and head.due - self.clock.time() < POLL_S:
            self._expect(head)
            if head.workflow not in self.workflows or not self.workload.could_take(head.workflow, head.queue):
                super()._announce(head)

    def _expect(self, head: Head) -> None:
        """Let a node look for a run that is due before the next poll."""
        if head.ready or head.queued:
            self._due.set()
        else:
            self._expect_timer(head)

    def _expect_timer(self, head: Head) -> None:
        if self._timekeeping.is_mine:
            self._due.set()
        else:
            self._tell_of(head.workflow, head.queue, timer=True)

    def _share(self, queue: str) -> None:
        """Let any node take the runs of a queue that have places now, so that all nodes take part."""
        if not self.workload.leaving:
            self._tell_of("", queue)
            self._has_places.set()

    # The life of a node.

    def prepare(self) -> None:
        """Let others tell this node that there is work."""
        WAKE.answer(self.runtime, lambda wanted: self.wake() and self.workload.could_take(*wanted))
        STILL.answer(self.runtime, self.workload.still_s)
        self.workload.on_room = self._due.set
        self._membership.followers.append(self._note_departure)
        self._membership.followers.append(self._take_over_timers)

    def _take_over_timers(self, _event: Event) -> None:
        if self._timekeeping.is_mine:
            self._due.set()

    def wake(self) -> bool:
        """Look at once for runs that are due."""
        self._due.set()
        return True

    def run(self) -> None:
        """Begin to look for work."""
        self._context = copy_context()  # A lifespan may have set variables.
        self._background.run("workflows that are due", self._take_due)
        self._background.run("workflows without a node", self._take_orphans)
        self._background.run("workflows of this node", self._reconcile)
        self._background.run("places in queues", self._take_unclaimed)

    async def retire(self) -> None:
        """Take no new runs. Steps in progress may finish; runs that only wait are stopped."""
        self.workload.leaving = True
        await self._background.stop()
        self._retired = tuple(self.runs.values())
        for run in self._retired:
            run.stop(idle_only=True)

    async def drain(self, timeout_s: float) -> None:
        """Wait for the steps in progress, and hand each run over as soon as its step has ended."""
        if self._retired:
            busy = [run for run in self._retired if not (run.task.cancelling() or run.task.done())]
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await asyncio.gather(self._record_shutdown(busy), *map(self._release, self._retired))
                    await self._wake([node for node in self.nodes if node.id != self.runtime.id])

    async def _release(self, run: Run) -> None:
        """Hand a run over. Unlike a takeover from a dead node, this does not count against the run."""
        await run.over.wait()
        if run.head.status is Status.RUNNING:
            with suppress(CoterieError):  # Then another node takes it over once this one has left.
                await self.store.commit(
                    self.keys.change(run.head, run.claim.version, run.head.released(self.clock.time()))
                )

    async def _record_shutdown(self, runs: Collection[Run]) -> None:
        """Store that this node was told to stop, so that taking over its runs does not count as a death.

        This precedes the wait for the steps, because the process may be killed during that wait. The runs
        cannot simply be released: nothing can stop a thread, and no other node may work beside it.
        """
        if runs and not self._has_recorded_shutdown:
            with suppress(CoterieError):
                put = Put(self.keys.shutdown(self.runtime.id), b"", await self.retention.lease())
                await self.store.commit(Commit((put,)))
                self._has_recorded_shutdown = True

    async def leave(self) -> None:
        """Stop all runs. Other nodes take them over as soon as this one has left the cluster."""
        unfinished = tuple(self.runs.values())
        await self.close()
        await self._record_shutdown(unfinished)

    async def close(self) -> None:
        """Stop all runs without writing to the Store. Idempotent."""
        self.workload.leaving = True
        await self._background.stop()
        runs = tuple(self.runs.values())
        for run in runs:
            run.stop()
        await cancel_and_wait([run.task for run in runs])

    # Work that this node takes.

    def _owned(self, head: Head, **changes: Any) -> Head:
        """Return `head` with this node as the owner."""
        claim, began = f"{self.runtime.id}.{next(self._claims)}", head.began or self.clock.time()
        return msgspec.structs.replace(
            head,
            status=Status.RUNNING,
            owner=self.runtime.id,
            node=self.runtime.name,
            address=self.runtime.address,
            claim=claim,
            began=began,
            due=0.0,
            ready=False,
            queued=False,
            signals=(),
            idle=head.idle and head.cause is not None,
            **changes,
        )

    async def _claim(
        self,
        committing: Awaitable[int | None],
        heads: Sequence[Head],
        *,
        adopted: bool = True,
        new: Collection[str] = (),
    ) -> bool:
        """Await the commit of `heads`, which name this node as their owner, and start working on them.

        `new` has the paths of those that have nothing to recover. Returns False if `committing` gives no
        revision.
        """
        paths = [head.path for head in heads]
        needs = [name for head in heads for name in self.workload.needs(head)]
        self._claiming.update(paths)
        self.workload.count(needs, 1)
        version = None
        try:
            version = await committing
        except BaseException as error:
            if outcome_of(error) is Outcome.UNKNOWN:
                self._in_doubt.set()
            raise
        finally:
            self._claiming.difference_update(paths)
            self._busy_at = self.runtime.ports.clock.monotonic()
            if version is None:
                self.workload.count(needs, -1)
        if version is None:
            return False
        for path, head in zip(paths, heads, strict=True):
            self._last_turn[head.queue or head.pool] = next(self._turns)
            if (other := self.runs.get(path)) is not None:  # Two claims overlapped: the later one wins.
                if other.claim.version > version:
                    self.workload.count(self.workload.needs(head), -1)
                    continue
                other.stop()
            workflow, has_past = self.workflows[head.workflow].of(head), adopted and path not in new
            run = self._context.run(Run, self, self.workload, workflow, head, version, adopted=has_past)
            self.runs[path] = run
            run.task.add_done_callback(partial(self._over, run, self.workload.needs(head)))
            if adopted:
                self.events.add((head.workflow, "adopted"))
        return True

    def _over(self, run: Run, taken: Sequence[str], _task: object) -> None:
        run.over.set()
        self._busy_at = self.runtime.ports.clock.monotonic()
        self.workload.count(taken, -1)
        if self.runs.get(run.path) is run:
            del self.runs[run.path]
        if (news := self._looking.get(run.path)) is not None:
            news.set()
        if run.head.status is not Status.RUNNING:
            self.events.add((run.head.workflow, run.head.status.value))
            self._measure(run.head)
        if run.head.queue:
            self._share(run.head.queue)
        if not run.head.has_ended or len(self.runs) == MAX_RUNS - 1:
            self._due.set()  # There is room, or the run itself may be due again, such as to be undone.
        if run.head.status is Status.DUE and run.head.due - self.clock.time() < POLL_S:
            self._expect(run.head)

    def _measure(self, head: Head) -> None:
        meter = self.meters[head.workflow]
        meter.count += head.is_settled
        meter.errors += head.status in {Status.FAILED, Status.PARKED}
        if head.status is Status.FAILED and head.cause and not self.errors.declares(head.cause.code):
            outage = head.cause.code in {each.code for each in (*OUTAGES, TimedOut)}
            self.runtime.failures.add(RUNS.name, head.workflow, meter, str(head.cause), outage=outage)
        if head.has_ended:  # By the wall clocks of up to two nodes.
            meter.ended(max(0.0, head.ended - head.created))

    async def _take_due(self) -> NoReturn:
        """Take the runs whose time has come, forever."""
        timers = Timers(self.store, self.clock, self.keys.due)
        while True:
            was_told = self._due.is_set()
            self._due.clear()
            wake_at = await self._fire(timers)
            if was_told or await self._has_queued():
                # Queues compete for threads and workers, so the one that was served longest ago goes first.
                names = [*filter(self.workload.serves, self.queues), *self._pools_to_search()]
                for name in sorted(names, key=lambda each: self._last_turn.get(each, 0)):
                    if name in self.queues:
                        wake_at = min(wake_at, await self._take_queued(self.queues[name]))
                    else:
                        await self._take_pooled(name)
            poll_s = POLL_S * self._timekeeping.rounds
            await wait_at_most(self._due, min(poll_s, max(0.0, wake_at - self.clock.time())))

    async def _fire(self, timers: Timers) -> float:
        """Take this node's share of the due runs, and those that others leave; return when to look again."""
        wake_at, after = math.inf, ""
        while self.workload.has_room:
            due = await timers.due(_PAGE, after=after, first=_PAGE if after else _FIRST_PAGE)
            own, *others = self._shares([entry.key for entry in due.entries])
            if (keeps_time := self._timekeeping.is_mine) and others:
                self._tell_of_shares(others)
            for index in itertools.chain(*others):
                if (free_at := timers.read(index)[0] + _GRACE_S) <= self.clock.time():
                    own.append(index)
                elif keeps_time:
                    wake_at = min(wake_at, free_at)
            await self._take(own)
            if not due.more:
                return min(wake_at, due.next_at) if keeps_time else wake_at
            after = due.entries[-1].key
        return wake_at

    def _tell_of_shares(self, shares: Sequence[Sequence[str]]) -> None:
        """Wake the other nodes that have any of these `_shares`, unless they wake by themselves."""

        async def tell(node: Member) -> None:
            await self._wake([node])
            self._telling.discard(node.id)

        me = self.runtime.id
        others = sorted((each for each in self.nodes if each.id != me), key=lambda n: (n.id < me, n.id))
        for node, share in zip(others, shares, strict=True):
            if share and node.id not in self._telling and node not in self._timekeeping.owners:
                self._telling.add(node.id)
                self._background.run(f"telling {node.name} of due runs", partial(tell, node))

    async def _has_queued(self) -> bool:
        """Return whether any run waits in a queue or for a pool. That is one read, however many there are."""
        if not self.queues and not self._has_tasks:
            return False
        return bool((await self.store.scan(self.keys.queues, limit=1)).entries)

    async def _take_unclaimed(self) -> NoReturn:
        """Look for the runs in queues that other nodes were told of: perhaps those cannot take them."""
        while True:
            await self._has_places.wait()
            self._has_places.clear()
            await asyncio.sleep(_HEAD_START_S)
            self._due.set()

    def _pools_to_search(self) -> Collection[str]:
        """Return the pools that this version's tasks need. Now and then, all: another version may differ."""
        if not self._has_tasks or not self.workload.serves(""):
            return ()
        if (now := self.runtime.ports.clock.monotonic()) < self._searched_all + POLL_S:
            return sorted({*self.workload.pools.values()})
        self._searched_all = now
        return THREADS, WORKERS

    def _turn_is_over(self, name: str, last_turn: int | None) -> bool:
        """Return whether a queue or pool has been served since `last_turn`, and another round is waiting.

        Without this limit, a backlog of short tasks would refill each free thread before the others get one.
        """
        return self._due.is_set() and self._last_turn.get(name) != last_turn

    async def _take_pooled(self, pool: str) -> None:
        """Take as many of the tasks that wait for a pool as it has room for, and tell others of the rest."""
        prefix, after, more, last_turn = self.keys.queue(pool), "", True, self._last_turn.get(pool)
        while more and self.workload.has_room and (free := self.workload.free(pool)) > 0:
            page = await self.store.scan(
                prefix, after=after, limit=int(min(_PAGE, free * (1 + len(self.nodes))))
            )
            left = [*itertools.chain(*self._shares([entry.key for entry in page.entries]))]
            while left and (room := int(self.workload.free(pool))) > 0:
                await self._take(left[:room])
                del left[:room]
            if left and len(self.nodes) > 1:
                self._tell_of(path_in_index(left[0]).partition("/")[0], "")
            after = page.entries[-1].key if page.entries else ""
            more = page.more and not self._turn_is_over(pool, last_turn)

    async def _take_queued(self, queue: Queue) -> float:
        """Take the runs that a queue has places for; return when its rate lets the next one begin."""
        places, last_turn = Places(self.store, self.keys, queue), self._last_turn.get(queue.name)
        at_once = min(_AT_ONCE, (self.store.guarantees.max_commit_keys - 2) // _KEYS_PER_RUN)
        while self.workload.has_room and len(places.passed_over) < _PAGE:
            most = int(min(at_once, self.workload.free(queue.name)))
            is_over = most <= 0 or self._turn_is_over(queue.name, last_turn)
            if is_over or not (indexes := await places.next(self.clock.time(), most)):
                break
            found = await asyncio.gather(*map(self._find_free, indexes), return_exceptions=True)
            taken: list[str] = []
            heads: list[Head] = []
            commits: list[Commit] = []
            for index, run in zip(indexes, found, strict=True):
                if isinstance(run, tuple):
                    head, version = run
                    if not self.workload.fits(head, heads):
                        break
                    taken.append(index)
                    heads.append(self._owned(head, place=self.keys.place(head)))
                    commits.append(self.keys.change(head, version, heads[-1]))
                elif run is None or isinstance(run, CorruptData):
                    places.passed_over.add(index)
                else:
                    raise run
            if not taken and places.passed_over.issuperset(indexes):
                continue
            if not taken:  # It is the turn of a task whose pool is full here.
                break
            new = {run[0].path for run in found if isinstance(run, tuple) and run[0].is_new}
            try:
                await self._claim(self.store.commit(joined(places.commit(taken), *commits)), heads, new=new)
            except Conflict:  # Another node was quicker, or one of them was cancelled.
                self._due.set()
                break
            if not self.workload.fits(heads[-1]):  # Others may have room for the rest.
                self._tell_of(heads[-1].workflow, queue.name)
        if len(places.passed_over) >= _PAGE and any(
            await asyncio.gather(*map(self._set_aside, places.passed_over))
        ):
            self._due.set()
        return places.free_at

    async def _set_aside(self, index: str) -> bool:
        """Let a run that no node knows wait outside of its queue: many of them would hold up all others."""
        with suppress(Conflict, CorruptData):
            entry = await self.store.get(self.keys.head(path_in_index(index)))
            head = None if entry is None else read_head(entry.value)
            if entry is None or head is None or self.keys.index(head) != index:
                return False
            if all(head.workflow not in node.workflows for node in self.nodes):
                aside = msgspec.structs.replace(head, queued=False)
                await self.store.commit(self.keys.change(head, entry.version, aside))
                return True
        return False

    def _note_departure(self, event: Event) -> None:
        if event.kind is EventKind.LEFT and event.member.workflows:
            self._gone[event.member.id] = None
        if self._gone:  # This node itself may have joined again.
            self._orphaned.set()

    async def _take_orphans(self) -> NoReturn:
        """Take over the runs of nodes that have left the cluster, forever.

        A node sees most departures. It searches for the others when it starts, and then at intervals that
        grow with the number of nodes, so that the cluster as a whole does not search more often.
        """
        time, search_at = self.runtime.ports.clock.monotonic, 0.0
        while True:
            self._orphaned.clear()
            if self._membership.membership.joined:
                for owner in tuple(self._gone):
                    await self._adopt(owner)
                if time() >= search_at:
                    await self._search_owners()
                    search_at = (
                        time() + POLL_S * (len(self.nodes) / _SEARCHERS - 1) * 2 * self.entropy.random()
                    )
            await wait_at_most(self._orphaned, POLL_S)

    async def _search_owners(self) -> None:
        after = ""
        while entries := (await self.store.scan(self.keys.owned, after=after, limit=1)).entries:
            owner = entries[0].key[len(self.keys.owned) :].partition("/")[0]
            await self._adopt(owner)
            after = f"{self.keys.owned}{owner}0"  # "0" comes after "/": on to the next owner.

    async def _adopt(self, owner: str) -> None:
        """Take the runs of `owner` if it is no member. It stays in `_gone` until it has none."""
        self._gone.pop(owner, None)
        if owner == self.runtime.id or owner in self._membership.membership.view.members:
            return
        self._gone[owner] = None
        prefix, after = f"{self.keys.owned}{owner}/", ""
        while self.workload.has_room:
            page = await self.store.scan(prefix, after=after, limit=_PAGE)
            if not (page.entries or after) or await self._membership.is_member(owner):
                del self._gone[owner]
                return
            _log.info("the node %s is gone: its workflows continue elsewhere", owner)
            await self._take([entry.key for entry in page.entries])
            if not page.more:
                return
            after = page.entries[-1].key

    async def _reconcile(self) -> NoReturn:
        """Compare the runs in memory with those that the Store assigns to this node, forever.

        They differ if the answer to a claim was lost, or if a run was taken away during a long step.
        """
        monotonic = self.runtime.ports.clock.monotonic
        asked_at = monotonic()
        while True:
            await wait_at_most(self._in_doubt, POLL_S)
            if self._in_doubt.is_set():
                await asyncio.sleep(_DOUBT_S)
                self._in_doubt.clear()
            elif not self.runs and asked_at > monotonic() - _IDLE_S > self._busy_at:
                continue
            asked_at = monotonic()
            known = {*self.runs, *self._claiming}
            read = partial(read_all, self.store, f"{self.keys.owned}{self.runtime.id}/")
            entries = await patiently(read, self.entropy.random)
            owned = {path_in_index(entry.key): entry.key for entry in entries}
            for path in sorted(known - owned.keys()):
                await self._stop_if_replaced(path)
            await self._take([index for path, index in owned.items() if path not in known][:_PAGE])

    async def _stop_if_replaced(self, path: str) -> None:
        """Interrupt a run that this node still works on but no longer owns."""
        if (run := self.runs.get(path)) is None:
            return
        async with run.changing_head:
            entry = await self.store.get(self.keys.head(path))
            if entry is not None:
                head = read_head(entry.value)
                if head.claim == run.head.claim or await self._keep_cancelled(run, head, entry.version):
                    return
            if not run.task.cancelling():
                run.stop()

    async def _keep_cancelled(self, run: Run, head: Head, version: int) -> bool:
        """Take back a run that was cancelled during a step, so that the step can finish. Return if it worked.

        A cancellation releases the run. Any other owner would have to start the step again.
        """
        is_released = head.status is Status.DUE and (head.node, head.address) == (
            run.head.node,
            run.head.address,
        )
        if not (is_released and head.cause is not None and run.finishes_a_step):
            return False
        owned = msgspec.structs.replace(self._owned(head), claim=run.head.claim)
        with suppress(CoterieError):
            version = await self.store.commit(self.keys.change(head, version, owned))
            if run.finishes_a_step:
                run.carry_on_cancelled(owned, version)
                return True
        run.stop()
        self._in_doubt.set()  # The run may belong to this node now, with nothing working on it.
        return False

    async def _is_still_working(self, path: str) -> bool:
        """Return whether this node works on a run, even after it has had a moment to stop."""
        with suppress(TimeoutError, CoterieError):  # It has to answer even without its engine.
            async with asyncio.timeout(_LOOK_S):
                await self._stop_if_replaced(path)
        if (run := self.runs.get(path)) is not None and run.task.cancelling():
            await wait_at_most(run.over, _HEAD_START_S)
        return path in self.runs

    def _shares(self, indexes: Sequence[str]) -> list[list[str]]:
        """Divide runs among the nodes, this node's share first, so that nodes rarely race for a run."""
        if not indexes:
            return [[]]
        ids = sorted({self.runtime.id, *(node.id for node in self.nodes)})
        rank = ids.index(self.runtime.id)
        shares: list[list[str]] = [[] for _ in ids]
        for index in indexes:
            shares[(zlib.crc32(index.encode()) - rank) % len(ids)].append(index)
        return shares

    async def _take(self, indexes: Sequence[str]) -> None:
        """Take the runs behind these index entries, unless other nodes get there first."""
        for share in filter(None, self._shares(indexes)):
            taken = await asyncio.gather(*map(self._take_one, share), return_exceptions=True)
            for index, error in zip(share, taken, strict=True):
                if isinstance(error, CorruptData):
                    _log.error("skipping %s: %s", index, error)
                elif isinstance(error, BaseException) and not isinstance(error, Conflict):
                    raise error

    async def _take_one(self, index: str) -> None:
        """Take the run that an index entry stands for, or let it wait for a place in its queue."""
        if self.keys.is_timeout(index):
            with suppress(NotFound):
                await self.time_out(path_in_index(index))
            return
        found = await self._find_free(index)
        if found is None:
            return
        head, version = found
        if head.needs_place:
            await self.store.commit(
                self.keys.change(head, version, msgspec.structs.replace(head, queued=True))
            )
            return
        takeovers = head.takeovers
        if head.status is Status.RUNNING:
            has_died = await self.store.get(self.keys.shutdown(head.owner)) is None
            takeovers = takeovers + 1 if has_died else 0
        if not (self.workload.serves(head.queue) or (head.cause is not None and head.idle)):
            return
        if await self._predecessors.is_at_work(head, is_pooled=head.workflow in self.workload.pools):
            return
        if not self.workload.fits(head):
            if not head.ready:  # From now on it waits for a node with room, ahead of later runs.
                ready = msgspec.structs.replace(head.released(head.due), takeovers=takeovers)
                await self.store.commit(self.keys.change(head, version, ready))
                self._tell_of(head.workflow, head.queue)
            return
        owned = self._owned(head, takeovers=takeovers)
        if owned.takeovers > _MAX_TAKEOVERS:
            owned = await self._count_again(owned)
        commit, new = self.keys.change(head, version, owned), [head.path] if head.is_new else []
        await self._claim(self.store.commit(commit), [owned] if owned.owner else [], new=new)

    async def _find_free(self, index: str) -> tuple[Head, int] | None:
        """Return the run that an index entry stands for, with its version, if this node can take it."""
        path = path_in_index(index)
        if path in self._claiming:  # Perhaps not for the first time, and its node is gone: look again.
            self._orphaned.set()
            return None
        if path in self.runs:
            await self._stop_if_replaced(path)
            return None
        if path.partition("/")[0] not in self._names:
            return None
        entry = await self.store.get(self.keys.head(path))
        if entry is None:
            return None
        head = read_head(entry.value)
        if head.has_ended:  # Its node has died while it deleted the journal.
            await self._finish(head, entry.version, index)
            return None
        now = await self.clock.now()  # Also so that the times in the run's records are the cluster's.
        if head.can_time_out and head.ends_at <= now:
            await self.time_out(path)  # Before it begins another step.
            return None
        return (head, entry.version) if self.keys.index(head) == index and await self._knows(head) else None

    async def _finish(self, head: Head, version: int, index: str) -> None:
        """Delete what a run that has ended does not need any more."""
        journal = await read_all(self.store, self.keys.journal(head.path, head.turn))
        past = await self.store.get(self.keys.past(head.path))
        kept = (head.arguments, head.result, b"" if past is None else past.value)
        pieces = await stale_pieces(self.store, self.keys, head.path, *kept)
        await erase(
            self.store,
            [*(entry.key for entry in journal), *pieces, index],
            (Check(self.keys.head(head.path), version),),
        )

    async def _count_again(self, head: Head) -> Head:
        """Park a run that was taken over too often, unless it has recorded something meanwhile."""
        recorded = len(await read_all(self.store, self.keys.journal(head.path, head.turn)))
        if recorded > head.recorded:
            return msgspec.structs.replace(head, takeovers=1, recorded=recorded)
        error = f"{_MAX_TAKEOVERS} nodes in a row have died at the same step of this run"
        return msgspec.structs.replace(
            head, status=Status.PARKED, owner="", place="", error=error, takeovers=0
        )

    async def _knows(self, head: Head) -> bool:
        """Return whether this version of the program can continue a run."""
        workflow = self.workflows.get(head.workflow)
        if workflow is None:
            return False
        arguments = await self.payloads(head.path).read(head.arguments)
        try:
            workflow.of(head).check(arguments, head.patches)
        except Exception as error:  # noqa: BLE001 - a validator that fails must not hold up other runs
            _log.warning("the run %s is left to another version of the program: %s", head.path, error)
            return False
        return True
