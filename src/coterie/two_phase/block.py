"""The block that lets a node or a client connection commit transactions across several databases."""

import asyncio
import os
from collections.abc import Iterable, Mapping
from typing import ClassVar

from coterie import Durability
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.effects.journal import PendingCommits
from coterie._core.engines import find_engine, load_reference
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.requirement import Requirement
from coterie._core.kernel.runtime import Runtime
from coterie._core.node.extensions import Extension
from coterie._core.ports.participant import Participant
from coterie._core.ports.usage import Usage, queues_of
from coterie._core.telemetry.metrics import Family, gauge
from coterie._ops.admin.text import listed, span
from coterie._ops.doctor.checks import DoctorCheck, DoctorChecks, Finding
from coterie._ops.doctor.diagnosis import Facts
from coterie.errors import CoterieError, InvalidConfiguration, Unsupported

from .coordinator import Coordinator, variable_of

_IN_DOUBT_S = 60.0
"""The doctor reports a transaction that is still unfinished after this many seconds."""
_DATABASES_S = 3.0
"""The time that the doctor allows for reading the other databases. Its overall timeout is a bit longer."""

_CHECKS = DoctorChecks(
    in_doubt=DoctorCheck(
        "critical", "state", "coterie data in-doubt TARGET",
        "The other databases keep its rows locked until it ends. Make sure that a node runs and can reach "
        "them.",
    ),
    orphaned_transaction=DoctorCheck(
        "critical", "state", "coterie data in-doubt TARGET",
        "It keeps its rows locked and holds back vacuum, and no node will end it. The engine may have been "
        "restored from a backup. Unless another cluster owns the transaction, end it with ROLLBACK PREPARED.",
    ),
)  # fmt: skip


class Urls(dict[str, str]):
    """The URL of each of an app's databases, by name. An empty URL is read from the environment."""


class TwoPhaseBlock(Extension):
    """Connects to the app's other databases. On a node, it also resolves abandoned transactions."""

    name = "two-phase"
    order = 15
    commands: ClassVar[tuple[str, ...]] = ("coterie.two_phase.cli",)
    checks: ClassVar[Mapping[str, DoctorCheck]] = _CHECKS

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.participants: dict[str, Participant] = {}
        """The participants, keyed by database name. Each one connects when it is first used."""
        self.coordinator: Coordinator = Coordinator(runtime, self.participants)

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        for name in app.state(Urls):
            yield Requirement(
                what=f"the database {name!r}, which commits together with the state of the app {app.name!r},",
                durability=Durability.PROCESS_CRASH,
                several_keys=True,
            )

    @classmethod
    def variables(cls, app: Declarations) -> Iterable[str]:
        return map(variable_of, app.state(Urls))

    async def open(self) -> None:
        runtime = self.runtime
        for name, given in runtime.app.state(Urls).items():
            url = given or os.environ.get(variable_of(name))
            if url:
                self.participants[name] = self._participant(name, url)
            elif runtime.serves:  # A client-only process may never use the database, so it needs no URL.
                raise InvalidConfiguration(
                    f"the database {name!r} has no URL",
                    hint=f"set {variable_of(name)}, or give the URL to Database(app, name, url)",
                )
        runtime.bindings[PendingCommits] = self.coordinator
        runtime.bindings[Coordinator] = self.coordinator

    def _participant(self, name: str, url: str) -> Participant:
        engine = find_engine(url)
        if not engine.open_participant:
            raise Unsupported(
                f"the database {name!r}: {engine.name} does not support prepared transactions",
                hint="use a database that does, or a workflow with an undo",
            )
        opened: Participant = load_reference(engine, engine.open_participant)(
            url, entropy=self.runtime.ports.entropy
        )
        return opened

    async def run(self) -> None:
        self.coordinator.run()

    async def close(self) -> None:
        await self.coordinator.close()
        for participant in self.participants.values():
            await participant.close()

    def queues(self) -> Iterable[Usage]:
        return queues_of(*self.participants.values())

    def collect(self) -> Iterable[Family]:
        yield gauge(
            "coterie_transactions_in_doubt",
            "Transactions that are still in doubt in some database.",
            self.coordinator.in_doubt,
        )

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        found = []
        for id_, each in (await self.coordinator.records()).items():
            if each.error or facts.now - each.began >= _IN_DOUBT_S:
                summary = f"A transaction of {each.name} has been in doubt for {span(facts.now - each.began)}"
                why = each.error or f"it involves {listed(each.branches)}"
                found.append(_CHECKS.finding("in_doubt", f"{summary}: {why}", id_))
        for database, name in await self._orphans(facts):
            summary = (
                f"The engine has no record of the prepared transaction {name} in the database {database}"
            )
            found.append(_CHECKS.finding("orphaned_transaction", summary, name))
        return found

    async def _orphans(self, facts: Facts) -> list[tuple[str, str]]:
        """Return the orphaned transactions. A database that is down must not hide those in doubt."""
        try:
            async with asyncio.timeout(_DATABASES_S + TIMEOUT_S.get()):
                return await self.coordinator.orphans()
        except (CoterieError, TimeoutError) as error:
            reason = getattr(error, "message", "a database did not respond in time")
            facts.unread["the prepared transactions"] = reason
            return []
