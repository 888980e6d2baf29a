"""Injects the faults of a plan into a system, one after the other, and undoes them."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from coterie._core.concurrency.background import wait_at_most
from coterie.errors import CoterieError, Outcome, Unavailable

from .plan import Fault
from .systems.system import System

_HEAL_ATTEMPTS = 2


@dataclass(slots=True)
class InjectedFault:
    """A fault that was injected, or tried. Times are in seconds of the run."""

    kind: str
    member: int
    leader: bool
    """Whether the member was the leader."""
    cut: str
    start_s: float
    end_s: float | None = None
    """When the fault ended; None while it lasts."""
    happened: bool = False
    """Whether the fault may have taken effect. Only such a fault can excuse a violation."""
    trouble: str = ""
    """The error message, if injecting or undoing the fault failed."""

    def __str__(self) -> str:
        how = f" ({self.cut})" if self.cut else ""
        role = ", the leader" if self.leader else ""
        return f"{self.kind}{how} of member {self.member}{role}"


class Nemesis:
    """Injects and undoes the planned faults of one run. `now` returns the seconds since the run began."""

    def __init__(self, system: System, plan: Sequence[Fault], now: Callable[[], float]) -> None:
        self._system = system
        self._plan = plan
        self._now = now
        self._finishing = asyncio.Event()
        self.injected: list[InjectedFault] = []

    @property
    def current(self) -> InjectedFault | None:
        """The fault that is in effect now, if any."""
        if self.injected and self.injected[-1].end_s is None:
            return self.injected[-1]
        return None

    async def run(self) -> None:
        """Inject each fault when it is due. If an injection fails, record the error and continue."""
        for fault in self._plan:
            await wait_at_most(self._finishing, max(0.0, fault.at_s - self._now()))
            if self._finishing.is_set():
                return
            injected = await self._choose_member(fault)
            self.injected.append(injected)
            try:
                await self._inject(fault, injected)
            except CoterieError as error:
                injected.trouble = error.message.partition("\n")[0]
                if error.outcome is Outcome.UNKNOWN:
                    injected.happened = True
            injected.end_s = self._now()

    def finish(self) -> None:
        """Make `run` undo the current fault and return. Cancelling it could leave a fault half injected."""
        self._finishing.set()

    async def heal(self) -> str:
        """Undo all faults. Return the error message if that fails, or else an empty string."""
        current = self.current
        trouble = ""
        for _ in range(_HEAL_ATTEMPTS):  # the second starts a member that ended during the first
            try:
                await self._system.heal()
            except CoterieError as error:
                trouble = error.message
            else:
                trouble = ""
                break
        if current is not None:
            current.end_s = self._now()
        return trouble

    async def _choose_member(self, fault: Fault) -> InjectedFault:
        """Choose the member that a fault hits. If it targets the leader and there is none, choose another."""
        system = self._system
        leader = None
        with suppress(CoterieError):
            leader = await system.leader()
        member = leader if fault.aim == "leader" else int(fault.aim) % system.size
        if member is None:
            member = next(filter(system.running, range(system.size)), 0)
        return InjectedFault(fault.kind, member, member == leader, fault.cut, self._now())

    async def _inject(self, fault: Fault, injected: InjectedFault) -> None:
        system = self._system
        member = injected.member
        if fault.kind == "kill":
            await system.kill(member)
            injected.happened = True
            await wait_at_most(self._finishing, fault.duration_s)
            await system.start(member)
        elif fault.kind == "restart":
            await system.stop(member)
            injected.happened = True
            await system.start(member)
        elif fault.kind == "pause":
            await system.pause(member)
            injected.happened = True
            await wait_at_most(self._finishing, fault.duration_s)
            await system.resume(member)
        elif fault.kind == "partition":
            await system.cut(member, fault.cut)
            injected.happened = True
            await wait_at_most(self._finishing, fault.duration_s)
            await system.heal()
        else:
            await self._fail_over(fault, injected)

    async def _fail_over(self, fault: Fault, injected: InjectedFault) -> None:
        """Lose the primary as if its network failed, and promote a replica as an operator would.

        Until the primary is killed it acknowledges writes that no replica has.
        """
        system = self._system
        primary = injected.member
        await system.cut(primary, "alone")
        await wait_at_most(self._finishing, fault.duration_s)
        await system.kill(primary)
        replicas = [one for one in range(system.size) if one != primary and system.running(one)]
        if not replicas:
            raise Unavailable("no replica runs that could be promoted", outcome=Outcome.NOT_APPLIED)
        injected.happened = True
        await system.promote(replicas[0])
        await system.heal()
