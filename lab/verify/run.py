"""Carries out a run: clients and faults, healing, and the last reads."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import CoterieError, InvalidArgument
from coterie.testing.history import Recorder

from .client_engine import ClientEngine
from .config import VerifyConfig
from .guarantees import DeclaredGuarantees
from .nemesis import InjectedFault, Nemesis
from .plan import Fault, plan_faults, random_for
from .systems.system import System
from .workload import Action, Client, Workload
from .workloads import DEFAULT_WORKLOADS, WORKLOADS

_FINISH_S = 15.0
"""How long a client may take to finish its last action when the time is over."""
_ATTEMPTS = 20
_RETRY_S = 0.3
_WORKING = {"faults", "work"}


@dataclass(slots=True)
class WorkloadRun:
    """One workload: its clients, and what they recorded."""

    workload: Workload
    recorder: Recorder
    clients: list[Client]
    begun: list[Action] = field(default_factory=list)
    """All actions that were begun. The final reads cover every key that they touched."""
    stuck: list[str] = field(default_factory=list)
    """The clients that did not succeed again after the faults."""
    recovered_s: float | None = None
    """How long after the healing the last client had succeeded."""


class Run:
    """One verification run on a started system. `phase` and `counts` show its progress."""

    def __init__(self, config: VerifyConfig, system: System, plan: Sequence[Fault] | None = None) -> None:
        self.config: VerifyConfig = config
        self.system: System = system
        self.phase: str = "starting"
        self.workloads: list[WorkloadRun] = []
        self.left_out: dict[str, str] = {}
        """The workloads and faults that this system does not allow, and why."""
        self.guarantees: DeclaredGuarantees | None = None
        self.worked_s: float = 0.0
        """How long clients worked and faults happened."""
        self.trouble: str = ""
        """The error message, if healing the system or deleting the run's data failed."""
        self._clock = SystemClock()  # the loop's own clock may tick in milliseconds only
        self._begun_s = self._clock.monotonic()
        self._interrupted = asyncio.Event()
        self.plan: tuple[Fault, ...] = self._plan() if plan is None else tuple(plan)
        self._has_own_plan = plan is not None
        self.nemesis: Nemesis = Nemesis(system, self.plan, self.now)
        prefix = f"verify/{SystemEntropy().identifier()}"
        self._engines = [ClientEngine(system, n, prefix) for n in range(config.clients)]

    def now(self) -> float:
        """Return the seconds since the run began."""
        return self._clock.monotonic() - self._begun_s

    @property
    def faults(self) -> Sequence[InjectedFault]:
        """The faults that were injected so far."""
        return self.nemesis.injected

    @property
    def counts(self) -> Counter[str]:
        """How many operations are ok, failed and unknown so far."""
        return sum((client.counts for each in self.workloads for client in each.clients), Counter())

    @property
    def interrupted(self) -> bool:
        """Whether the run was ended before its time."""
        return self._interrupted.is_set()

    def interrupt(self) -> None:
        """End the run soon, and keep what has been recorded."""
        self._interrupted.set()

    async def carry_out(self) -> None:
        """Run the workloads under faults, heal the system, wait for recovery, and do the final reads.

        Raises the errors of opening the system, and `InvalidArgument` if it supports none of the workloads.
        """
        try:
            await self._prepare()
            self.phase = "faults" if self.plan else "work"
            await self._work()
            self.phase = "healing"
            self.trouble = await self.nemesis.heal()
            if not self.interrupted:
                self.phase = "recovery"
                await asyncio.gather(*map(self._recover, self.workloads))
            if not self.interrupted:
                self.phase = "last reads"
                await asyncio.gather(*map(self._read_everything, self.workloads))
        finally:
            self.phase = "ending"
            await asyncio.shield(self._end())

    def _plan(self) -> tuple[Fault, ...]:
        config = self.config
        system = self.system
        for kind in config.faults:
            if kind not in system.faults:
                self.left_out[kind] = f"cannot be done to {system.name}"
        kinds = [kind for kind in config.faults if kind in system.faults]
        return plan_faults(config.seed, kinds, time_s=config.time_s, members=system.size)

    async def _prepare(self) -> None:
        config = self.config
        target, *_ = [await engine.open() for engine in self._engines]
        store = target.store if target.keeps_state else None
        log = target.log
        self.guarantees = DeclaredGuarantees.of(
            None if store is None else store.guarantees, None if log is None else log.guarantees
        )
        missing: dict[str, str] = {}
        if log is None:
            missing = dict.fromkeys(("log", "topics"), f"{self.system.name} has no log")
        if store is None:
            missing |= dict.fromkeys(WORKLOADS.keys() - {"log"}, f"{self.system.name} keeps no state")
        elif target.trips is None:
            missing["workflows"] = f"{self.system.name} has no nodes"
        if target.parcels is None:
            missing.setdefault("topics", f"{self.system.name} has no nodes")
        asked = config.workloads
        if target.large is None:
            missing["large"] = f"{self.system.name} has no rows"
        else:
            del missing["large"]
            if asked == DEFAULT_WORKLOADS:
                asked = ("large",)
        chosen = [WORKLOADS[name] for name in asked if name not in missing]
        if not chosen:
            reasons = dict.fromkeys(missing[name] for name in asked)
            raise InvalidArgument("; ".join(reasons), hint="choose other workloads")
        self.left_out.update((name, why) for name, why in missing.items() if name in asked)
        await target.prepare()
        self._begun_s = self._clock.monotonic()
        for workload in chosen:
            recorder = Recorder(lambda: int(self.now() * 1e9))
            clients = [Client(workload.name, n, recorder) for n in range(config.clients)]
            self.workloads.append(WorkloadRun(workload, recorder, clients))

    async def _work(self) -> None:
        """Let all clients work, and faults happen, until the time is over."""
        clients = []
        for each in self.workloads:
            clients += [asyncio.create_task(self._run_client(each, client)) for client in each.clients]
        interrupted = asyncio.create_task(self._interrupted.wait())
        faults = asyncio.create_task(self.nemesis.run())
        try:
            # A client that ends before the time is over has failed, so there is no point in going on.
            ends = [interrupted, *clients]
            await asyncio.wait(ends, timeout=self.config.time_s, return_when=asyncio.FIRST_COMPLETED)
            if self._has_own_plan:  # A test counts on each of its faults, however slow the machine is.
                await asyncio.wait([faults, *ends], return_when=asyncio.FIRST_COMPLETED)
            self.phase = "waiting for answers"
            self.worked_s = self.now()
            self.nemesis.finish()
            await asyncio.wait(clients, timeout=_FINISH_S)
            await faults
        finally:
            tasks = [*clients, faults, interrupted]
            for task in tasks:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception):
                raise result

    async def _run_client(self, run: WorkloadRun, client: Client) -> None:
        """Do the actions of one client until the time is over."""
        config = self.config
        rng = random_for(config.seed, run.workload.name, client.index)
        due_s = self.now() + client.index / (config.clients * config.rate_per_s)
        for action in run.workload.actions(rng, client.index):
            await asyncio.sleep(max(0.0, due_s - self.now()))
            if self.phase not in _WORKING:
                return
            await self._perform(run, client, action)
            due_s = max(due_s + 1 / config.rate_per_s, self.now())

    async def _perform(self, run: WorkloadRun, client: Client, action: Action) -> None:
        run.begun.append(action)
        client.succeeded.clear()
        try:
            target = await self._engines[client.index].open()
        except CoterieError:
            await asyncio.sleep(_RETRY_S)  # A failover is in progress, and no operation has begun.
            return
        await run.workload.perform(client, action, target)

    async def _recover(self, run: WorkloadRun) -> None:
        """Wait until each client has succeeded again in each kind of operation that the workload requires."""
        begun_s = self.now()
        config = self.config

        async def recover(client: Client) -> None:
            missing = dict(run.workload.evidence)
            rng = random_for(config.seed, run.workload.name, client.index, "recovery")
            plan = run.workload.recovery_actions or run.workload.actions
            for action in plan(rng, client.index + config.clients):
                await self._perform(run, client, action)
                missing = {
                    name: shows for name, shows in missing.items() if not any(map(shows, client.succeeded))
                }
                if not missing or self.interrupted:
                    return
                await asyncio.sleep(0.05)

        tasks = {asyncio.create_task(recover(client)): client for client in run.clients}
        try:
            done, late = await asyncio.wait(tasks, timeout=config.recovery_s)
        finally:
            await cancel_and_wait(tasks)
        for task in done:
            task.result()
        run.stuck = [tasks[task].process for task in late]
        run.recovered_s = self.now() - begun_s

    async def _read_everything(self, run: WorkloadRun) -> None:
        """Write the end markers, and let every client do the final reads. Record the clients that fail."""
        if run.stuck:
            return
        for number in range(_ATTEMPTS):
            # Each attempt has other marks, since one whose outcome is unknown must not be written again.
            if await self._succeed(run, run.clients[0], run.workload.end_markers(number)):
                break
        else:
            run.stuck = [run.clients[0].process]
            return
        final_reads = run.workload.final_reads(run.begun)

        async def read(client: Client) -> bool:
            for action in final_reads:
                for _ in range(_ATTEMPTS):
                    if await self._succeed(run, client, [action]):
                        break
                else:
                    return False
            return True

        done = await asyncio.gather(*map(read, run.clients))
        run.stuck = [
            client.process for client, all_read in zip(run.clients, done, strict=True) if not all_read
        ]

    async def _succeed(self, run: WorkloadRun, client: Client, actions: Sequence[Action]) -> bool:
        """Perform actions, and return whether all their operations succeeded. Pause after a failure."""
        for action in actions:
            before = client.counts.copy()
            await self._perform(run, client, action)
            gained = client.counts - before
            if self.interrupted:
                return True
            if not gained["ok"] or gained["failed"] or gained["unknown"]:
                await asyncio.sleep(_RETRY_S)
                return False
        return True

    async def _end(self) -> None:
        if self.system.lasting and self.workloads:
            try:
                target = await self._engines[0].open()
                await target.clear()
            except CoterieError as error:
                if not self.trouble:
                    self.trouble = f"what was written is still there: {error.message}"
        for engine in self._engines:
            await engine.close()
