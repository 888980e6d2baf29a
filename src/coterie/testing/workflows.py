"""Tests a workflow by repeating its run with a crash at each write. Sleeps take no time."""

import asyncio
import copy
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.codec import as_plain_data
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.maps.deadlines import without_deadline
from coterie._core.node import App
from coterie._core.ports import Store
from coterie._core.ports.store import Commit
from coterie._core.runs.client import Runs
from coterie._core.runs.filters import Filter
from coterie._core.runs.mailbox import send_signal
from coterie._core.runs.search import find_runs
from coterie._core.runs.starting import start_run
from coterie._core.runs.state import ON_TIMER
from coterie._core.storage.reading import read_all
from coterie._core.tasks.handle import Handle
from coterie._core.tasks.hooks import with_context
from coterie._core.tasks.signals import Signal
from coterie._core.tasks.updates import Update
from coterie._core.tasks.workflow import Starter, Workflow
from coterie._core.worker.block import WorkerBlock
from coterie.errors import Conflict, CoterieError, InvalidArgument

from .cluster import Cluster
from .skipping import SkippingClock

_ID = "trial"
_FOREVER_S = 90 * 366 * 86400.0
"""A wait that is longer than this is treated as having no timeout."""


async def run_workflow[*Ts, R](
    app: App,
    workflow: Callable[[*Ts], Awaitable[R]],
    *args: *Ts,
    crash_at: str = "every step",
    prepare: Callable[[], Awaitable[object]] | None = None,
    check: Callable[[], Awaitable[object]] | None = None,
    compare_maps: bool = True,
    signals: Sequence[tuple[Signal[Any], Any]] = (),
) -> R:
    """Run a workflow on an empty engine, and return its result or raise its error.

    The run is then repeated with a crash before and after each of its writes, and a new node finishes it each
    time. Sleeps take no time.

    Args:
        app: The app that declares the workflow.
        workflow: The workflow to run, perhaps with options: `sync.options(key="acme")`.
        *args: Its arguments.
        crash_at: `"every step"`, or `""` for no crashes.
        prepare: Called before each run.
        check: Called after each run.
        compare_maps: Pass False if the maps may differ, for example because an undo does not restore them
            exactly.
        signals: What each run receives when it starts: `[(approved, True)]`.

    Raises:
        AssertionError: A run with a crash had a different result, or left different values in the app's maps.
    """
    if not isinstance(workflow, Workflow | Starter):
        raise TypeError(f"{workflow!r} is not a workflow: declare it with @app.workflow")
    if crash_at not in {"every step", ""}:
        raise ValueError(f'crash_at must be "every step" or empty, got {crash_at!r}')
    starter = workflow if isinstance(workflow, Starter) else workflow.options(key=_key_for(workflow))
    plain = _Trial(app, starter, args, 0, before=False)
    expected = await plain.execute(prepare, check, signals)
    crash_points = plain.writes if crash_at else 0
    for number in range(1, crash_points + 1):
        for before in (True, False):
            trial = _Trial(app, starter, args, number, before=before)
            found = await trial.execute(prepare, check, signals)
            if found.ended != expected.ended or (compare_maps and found.maps != expected.maps):
                when = f"{'before' if before else 'after'} write {number} of {plain.writes}"
                raise AssertionError(
                    f"{workflow.name} behaves differently if its node dies {when}: {found}, not {expected}"
                )
    if plain.error is not None:
        raise plain.error
    result: R = plain.result
    return result


def _key_for(workflow: Workflow[..., Any]) -> str:
    queue = workflow._definition.queue
    return _ID if queue is not None and (queue.per_key or queue.per_key_per_s) else ""


class _Outcome(msgspec.Struct):
    """The outcome of a run, which must be the same wherever the node crashes."""

    ended: str
    maps: dict[str, object]


class _JumpingClock(SkippingClock):
    """A clock that jumps ahead instead of sleeping."""

    async def sleep(self, seconds: float) -> None:
        self.skipped_s += seconds
        await asyncio.sleep(0)


class _CrashingStore:
    """A Store wrapper that simulates a crash of its node just before or after write number `last`."""

    def __init__(self, inner: Store, prefixes: tuple[str, ...], last: int, *, before: bool) -> None:
        self._inner = inner
        self._prefixes = prefixes
        self._last = last
        self._before = before
        self.writes = 0
        self.dead = asyncio.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def commit(self, commit: Commit) -> int:
        keys = [put.key for put in commit.puts] + list(commit.deletes)
        if not any(key.startswith(self._prefixes) for key in keys):
            return await self._inner.commit(commit)
        self.writes += 1
        last = self.writes == self._last
        if self.dead.is_set() or (last and self._before):
            await self._die()
        revision = await self._inner.commit(commit)
        if last:
            await self._die()
        return revision

    async def _die(self) -> None:
        self.dead.set()
        await asyncio.Event().wait()


class _Trial(Cluster):
    """One run of the workflow, on a node that may crash and then on its replacement."""

    def __init__(
        self, app: App, starter: Starter[..., Any], args: tuple[object, ...], number: int, *, before: bool
    ) -> None:
        super().__init__(app, nodes=1)
        self.result: Any = None
        self.error: Exception | None = None
        self._template = starter._template
        self._handle = Handle(self._template.workflow, self._template.options.id or _ID)
        self._args = args
        self._last = number
        self._before = before
        self._clock = _JumpingClock()
        self._crashing_store: _CrashingStore | None = None

    def _store_of(self, name: str, store: Store) -> Store:
        if self._crashing_store is not None:
            return store
        prefixes = (f"{self.app.name}/run", f"{self.app.name}/two-phase/")
        self._crashing_store = _CrashingStore(store, prefixes, self._last, before=self._before)
        return self._crashing_store

    @property
    def writes(self) -> int:
        """How many writes the first node has made for its workflows."""
        return 0 if self._crashing_store is None else self._crashing_store.writes

    async def execute(
        self,
        prepare: Callable[[], Awaitable[object]] | None,
        check: Callable[[], Awaitable[object]] | None,
        signals: Sequence[tuple[Signal[Any], object]],
    ) -> _Outcome:
        """Run the workflow to completion, and return its outcome."""
        async with self:
            if prepare is not None:
                await prepare()
            running = asyncio.create_task(self._run())
            jumping = asyncio.create_task(self._fast_forward(signals))
            assert self._crashing_store is not None  # noqa: S101 - the node has a store
            dying = asyncio.create_task(self._crashing_store.dead.wait())
            await asyncio.wait({running, dying, jumping}, return_when=asyncio.FIRST_COMPLETED)
            if dying.done():
                await cancel_and_wait([running])
                await self._replace_node()
                running = asyncio.create_task(self._run())
            try:
                await asyncio.wait({running, jumping}, return_when=asyncio.FIRST_COMPLETED)
                finished = jumping if jumping.done() else running
                self.result = await finished
                ended = f"the result {self.result!r}"
            except Exception as error:  # noqa: BLE001 - it is what came of the run
                self.error = error
                ended = f"{type(error).__name__}: {error}"
            finally:
                await cancel_and_wait((running, dying, jumping))
            if check is not None:
                await check()
            return _Outcome(ended, await self._maps())

    async def _run(self) -> object:
        """Start the run unless it already exists, and return its result."""
        workflow = self._template.workflow
        start = with_context(workflow.presence, self._template.to_start(self._args, {}, self._handle.id))
        # Each trial has an empty engine, so the id is new and `step_key()` is the same in all trials.
        await start_run(workflow.runs(), msgspec.structs.replace(start, is_unique=True))
        return await self._handle.result()

    async def _replace_node(self) -> None:
        dead = await self.kill(0)
        node = await self.add()
        membership = node.runtime.block(MembershipBlock)
        for member in membership.members:
            if member.id == dead.id:
                await membership.membership.evict(member)

    async def _fast_forward(self, signals: Sequence[tuple[Signal[Any], object]]) -> NoReturn:
        """Send the run its signals, and advance the clock whenever a run is waiting for a later time."""
        path = self._handle.path
        unsent = list(signals)
        while True:
            await asyncio.sleep(0.002)
            if not self.nodes:
                continue
            runs = self.nodes[0]._call.bindings[Runs]
            try:
                await runs.read(path)  # The run cannot receive a signal until it exists.
                on_timer = await find_runs(runs, Filter(statuses=ON_TIMER))
            except CoterieError:
                continue
            if unsent:
                signal, value = unsent.pop(0)
                with suppress(Conflict):  # The run has already finished without this signal.
                    await send_signal(
                        self._uncounted_runs(runs),
                        path,
                        signal._message(signal._request(value) if isinstance(signal, Update) else value),
                    )
                continue
            # A run that waits for a child may have no timer, but the child may have one.
            if on_timer := [run for run in on_timer if run.wait.due_at]:
                waiting = min(on_timer, key=lambda run: run.wait.due_at)
                left_s = waiting.wait.due_at - self._clock.time()
                if left_s <= _FOREVER_S:
                    self._clock.skipped_s += max(0.0, left_s)
                    runs.runtime.block(WorkerBlock).worker.check_timers()
                elif waiting.path == path:
                    raise InvalidArgument(
                        f"the run waits for the signal {waiting.wait.signals[0]!r}, which is never sent",
                        hint="send it with run_workflow(..., signals=[(signal, value)])",
                    )

    def _uncounted_runs(self, runs: Runs) -> Runs:
        """Return a copy of `runs` on the unwrapped Store, whose writes do not count towards the crash."""
        assert self._engine is not None  # noqa: S101 - the cluster runs
        assert self._engine.store is not None  # noqa: S101 - it has started
        outside = copy.copy(runs)
        outside.store = self._engine.store
        return outside

    async def _maps(self) -> dict[str, object]:
        assert self._engine is not None  # noqa: S101 - the cluster runs
        assert self._engine.store is not None  # noqa: S101 - it has started
        prefix = f"{self.app.name}/map/"
        entries = await read_all(self._engine.store, prefix)
        hook = self.app._payload_hook
        return {
            each.key[len(prefix) :]: as_plain_data(hook.decode(without_deadline(each.value)))
            for each in entries
        }
