"""Gathers facts for `coterie doctor` from the nodes and the engine. `diagnosis` evaluates the facts."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

import msgspec

from coterie._core.cluster.members import members_of
from coterie._core.cluster.membership import Member
from coterie._core.cluster.node_requests import PING, TIMEOUT_S
from coterie._core.effects import OUTAGES
from coterie._core.errors import CoterieError, TimedOut
from coterie._core.kernel.command_line import CommandLine
from coterie._core.kernel.runtime import Runtime
from coterie._core.locks import Coordination
from coterie._core.locks.inspection import scan_queues
from coterie._core.node.extensions import Extension, extensions_of
from coterie._core.node.status import FACTS
from coterie._core.ports.engine import HasSpace
from coterie._core.ports.run_table import ErrorGroup
from coterie._core.ports.store import Commit, Put
from coterie._core.runs.client import Runs
from coterie._core.runs.filters import Filter
from coterie._core.runs.history_limit import long_histories
from coterie._core.runs.search import find_runs
from coterie._core.runs.stalls import find_hang, stalled_runs
from coterie._core.runs.state import Status
from coterie._core.runs.table_storage import TableStorage
from coterie._core.schedules import Schedule, Schedules
from coterie._core.schedules.inspection import schedule_states
from coterie._core.schedules.policy import BLOCKED_S
from coterie._core.sql.binding import TablesBinding
from coterie._core.sql.tables import BaseTables
from coterie._core.telemetry.failures import RECENT_S, Failing

from ..admin.key_records import key_table
from ..admin.logs import errors
from ..admin.registry import query
from ..admin.runs import notes_of
from ..admin.workers import unserved_queues
from ..reports.health import HEALTH
from .api_keys import expiring_keys
from .backlogs import LAG_S, backlogs
from .checks import Finding
from .diagnosis import MAX_COUNTED, Facts, diagnose
from .hangs import BlockedSchedule

_ENGINE_TIMEOUT_S = 5.0


class Diagnosis(msgspec.Struct, frozen=True):
    """The doctor's findings at `time`, in seconds since 1970."""

    time: float
    nodes: int
    """How many nodes answered."""
    findings: list[Finding]
    """The findings, most urgent first."""

    @classmethod
    def of(cls, facts: Facts) -> Diagnosis:
        """Return the diagnosis for `facts`."""
        return cls(facts.now, len(facts.nodes), diagnose(facts))


@query("doctor")
async def doctor(runtime: Runtime) -> Diagnosis:
    """Return the cluster's current problems. Anything that cannot be checked is also a finding."""
    return Diagnosis.of(await gather(runtime))


async def gather(runtime: Runtime) -> Facts:
    """Collect facts from all nodes and from the engine, concurrently and with timeouts."""
    ports = runtime.ports
    guarantees = [port.guarantees for port in (ports.store, ports.log) if port is not None]
    facts = Facts(
        ports.clock.time(), members_of(runtime), {each.engine: each.durability for each in guarantees}
    )
    facts.worker_command = runtime.app.state(CommandLine).worker_command()

    async def read(what: str, work: Callable[[Runtime, Facts], Awaitable[None]]) -> None:
        try:
            async with asyncio.timeout(_ENGINE_TIMEOUT_S + TIMEOUT_S.get()):
                await work(runtime, facts)
        except (CoterieError, TimeoutError) as error:
            facts.unread[what] = getattr(error, "message", "the engine did not respond in time")

    async def ask(extension: Extension, *_: object) -> None:
        facts.found.extend(await extension.findings(facts))

    async def nodes_and_extensions() -> None:
        await _gather_from_nodes(runtime, facts)
        await asyncio.gather(*(read(each.name, partial(ask, each)) for each in extensions))

    extensions = extensions_of(runtime)
    for extension in extensions:
        facts.checks |= extension.checks
    databases = runtime.app.declared(BaseTables).values()
    await asyncio.gather(
        nodes_and_extensions(),
        _try_to_write(runtime, facts),
        read("the size of the Store", _size),
        read("the free space of the engine", _space),
        read("the sessions of the database", _sessions),
        read("locks and schedules", _coordination),
        read("workflows", _workflows),
        read("waiting runs", _stalled_runs),
        read("failed runs", _failed_runs),
        read("older failed runs", _unresolved_runs),
        read("API keys", _api_keys),
        *(read(f"the outbox of {each._source}", partial(_outbox, tables=each)) for each in databases),
    )
    return facts


async def _gather_from_nodes(runtime: Runtime, facts: Facts) -> None:
    """Add the nodes' own reports to `facts`."""
    await asyncio.gather(_nodes(runtime, facts), *(_health(runtime, facts, each) for each in facts.members))
    gone = {death.id: death.address for health in facts.health.values() for death in health.deaths}

    async def look_for(id_: str, address: str) -> None:
        with suppress(CoterieError):
            if await PING.ask_at(runtime.ports.wire, address, None, timeout_s=TIMEOUT_S.get() / 2) == id_:
                facts.alive.add(id_)

    if runtime.has_peers:
        await asyncio.gather(*(look_for(id_, address) for id_, address in gone.items() if address))


async def _try_to_write(runtime: Runtime, facts: Facts) -> None:
    """Check that the engine accepts writes, because a full engine still serves reads.

    The test entry has a lease, so that it expires by itself. A lease alone proves nothing, because a full
    Redis still grants one.
    """
    store = runtime.ports.store
    try:
        async with asyncio.timeout(_ENGINE_TIMEOUT_S + TIMEOUT_S.get()):
            lease = await store.grant(runtime.lease_s)
            entry = Put(f"{runtime.app.name}/doctor/test", b"", lease)
            await store.commit(Commit((entry,), relaxed=True))
            await store.revoke(lease)
    except (*OUTAGES, TimeoutError) as error:
        facts.unwritable = getattr(error, "message", "it did not respond in time")
    except CoterieError:  # An operator's database login may be read-only.
        pass


async def _size(runtime: Runtime, facts: Facts) -> None:
    """Set `facts.outgrown` if all apps together have more keys than the engine's `max_keys`."""
    store = runtime.ports.store
    left = store.guarantees.max_keys
    after = ""
    while left > 0:
        page = await store.scan("", after=after, limit=min(left, 10_000))
        if not page.more:
            return
        left = left - len(page.entries)
        after = page.entries[-1].key
    if after:
        facts.outgrown = store.guarantees


async def _space(runtime: Runtime, facts: Facts) -> None:
    for engine in runtime.ports.engines:
        if isinstance(engine, HasSpace) and (space := await engine.space()) is not None:
            facts.spaces[engine.name] = space


async def _sessions(runtime: Runtime, facts: Facts) -> None:
    runs = runtime.bindings.get(Runs)
    if runs is not None and isinstance(runs.storage, TableStorage):
        facts.oldest_transaction = await runs.storage.table.oldest_transaction()
        facts.oldest_replica = await runs.storage.table.oldest_replica()
        facts.connections = await runs.storage.table.connections()
        facts.missing_indexes = await runs.storage.table.missing_indexes()
        for session in await runs.storage.table.blocking_sessions():
            facts.blocking.setdefault(session, "the engine's database")


async def _nodes(runtime: Runtime, facts: Facts) -> None:
    answers, recent = await asyncio.gather(
        FACTS.ask_all(runtime, None, members=facts.members), errors(runtime, since_s=RECENT_S)
    )
    facts.nodes = answers.answered
    facts.silent = answers.failed
    facts.errors = recent.groups


async def _health(runtime: Runtime, facts: Facts, member: Member) -> None:
    asked = runtime.ports.clock.time()
    answers = await HEALTH.ask_all(runtime, TIMEOUT_S.get() / 2, members=[member])
    if (health := answers.answered.get(member)) is not None:
        facts.health[member] = health
        facts.clocks[member.name] = health.sent - runtime.ports.clock.time(), health.received - asked


async def _api_keys(runtime: Runtime, facts: Facts) -> None:
    keys = await key_table(runtime, "API key").all()
    facts.found.extend(expiring_keys(keys.values(), runtime.app.authorizer.roles, facts.now))


async def _coordination(runtime: Runtime, facts: Facts) -> None:
    here = runtime.bindings[Coordination]
    facts.locks = await scan_queues(here.store, here.app)
    facts.schedules = await schedule_states(runtime.app.declared(Schedule).values())
    for stored in runtime.app.declared(Schedules).values():
        facts.schedules += await schedule_states(await stored._failing(MAX_COUNTED))
    for state in facts.schedules:
        if state.record is not None and (blocker := state.record.blocker) is not None:
            since = state.schedule._timing.next_after(blocker.tick)
            if facts.now - since >= BLOCKED_S:
                runs = runtime.bindings[Runs]
                run = await runs.get(blocker.run)
                stall = None if run is None else await find_hang(runs, run.run)
                facts.blocked_schedules.append(
                    BlockedSchedule(state.schedule.name, blocker.run, since, stall)
                )


async def _workflows(runtime: Runtime, facts: Facts) -> None:
    if (runs := runtime.bindings.get(Runs)) is not None:
        facts.parked = await find_runs(runs, Filter(statuses=(Status.PARKED,)), limit=MAX_COUNTED)
        facts.notes = await notes_of(runs, facts.parked)
        facts.long_histories = await long_histories(runs)
        facts.controls = await runs.controls.read()
        facts.backlogs = await backlogs(runs, facts.controls, facts.now, MAX_COUNTED)
        if facts.members:
            facts.unserved = await unserved_queues(runs, facts.members)


async def _stalled_runs(runtime: Runtime, facts: Facts) -> None:
    if (runs := runtime.bindings.get(Runs)) is not None:
        facts.stalled_runs = await stalled_runs(runs, before=facts.now - LAG_S)


async def _failed_runs(runtime: Runtime, facts: Facts) -> None:
    """Find the tasks whose stored runs have recently failed with an error that the app does not declare."""
    runs = runtime.bindings.get(Runs)
    if runs is None:
        return
    now = runs.clock.time()
    since = now - RECENT_S
    groups = await runs.storage.errors(Filter(statuses=(Status.FAILED,), since=since))
    unexpected = _undeclared(runs, groups)
    if not unexpected:  # Counting the successes costs far more.
        return
    done = await runs.storage.count(Filter(statuses=(Status.DONE,), since=since))
    for task in sorted({group.task for group in unexpected}):
        own = [group for group in unexpected if group.task == task]
        last = max(own, key=lambda group: group.latest)
        failing = Failing(
            kind="workflow",
            name=task,
            failed=sum(group.count for group in own),
            count=done[task, Status.DONE] + sum(group.count for group in groups if group.task == task),
            ago_s=max(0.0, now - last.latest),
            error=f"{last.error}: {last.message}",
            outage=any(last.error == error.__name__ for error in (*OUTAGES, TimedOut)),
        )
        facts.failed_runs.append(failing)


async def _unresolved_runs(runtime: Runtime, facts: Facts) -> None:
    """Find the runs that an undeclared error has failed before the period of `_failed_runs`.

    The failure of a child is left to its parent, which has either handled it or failed too.
    """
    if (runs := runtime.bindings.get(Runs)) is not None:
        older = Filter(statuses=(Status.FAILED,), until=runs.clock.time() - RECENT_S, top_level=True)
        facts.unresolved = _undeclared(runs, await runs.storage.errors(older))


def _undeclared(runs: Runs, groups: Iterable[ErrorGroup]) -> list[ErrorGroup]:
    declared = {name for name, _, _ in runs.errors.declared()}
    return [group for group in groups if group.error not in declared]


async def _outbox(runtime: Runtime, facts: Facts, tables: BaseTables) -> None:
    binding: TablesBinding = runtime.bindings[TablesBinding, tables._connector]
    facts.blocking |= dict.fromkeys(await binding.blocking_sessions(), f"the database of {tables._source}")
    stuck = await binding.stuck(MAX_COUNTED)
    stalled = await binding.stalled(TIMEOUT_S.get())
    facts.outboxes[tables._source] = stuck, stalled
