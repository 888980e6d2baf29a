"""The engine of one universe of an app, and all that collects evidence in it."""

from __future__ import annotations

from functools import partial

from coterie._core.engines.memory.watches import MemoryWatch
from coterie.errors import InvalidConfiguration, Unsupported
from coterie._core.node import App
from coterie._core.ports.store import Batch
from ..database.host import Database
from ..nodes import Watch
from ..standin import StandIn
from ..world import World
from .aim import Aim
from .aimed_ports import aimed
from .coverage import Coverage
from .edges import Edges
from .events import EventLedger
from .exceptions import Exceptions
from .judge_actors import ActorJudge
from .notebook import Notebook
from .recording import Gate, recorded
from .replicas import ReplicaLedger
from .swarm import Beat
from .trial import Trial
from .watching import Holders, Journal, Schedules, UnderWay, recorders
from .workers import workers_block
from .writes import Writes

__all__ = ["Stage"]


class Stage:
    """What the nodes, clients and checks of one universe share."""

    def __init__(self, world: World, trial: Trial, app: App) -> None:
        self.world = world
        self.trial = trial
        self.app = app
        """The app with its declarations. Hosts run copies of their own."""
        self.engine: StandIn = StandIn(world, weak=trial.weak)
        self.notebook: Notebook = Notebook(app.name, lambda: round(world.time * 1e9))
        self.workload_seed: int = world.tape.stream("workload").seed()
        self.gate: Gate = Gate()
        self.rest: Gate = Gate()
        """While it is closed, no run of a workload begins, and no look at promises."""
        self.under_way: UnderWay = UnderWay(world.loop)
        self.aim: Aim = Aim(world)
        self.beat: Beat = Beat(world.tape)
        self.writes: Writes = Writes(world, self.notebook)
        self.exceptions: Exceptions = Exceptions(world, app, self.writes, is_upgrade=bool(trial.old))
        self.coverage: Coverage = Coverage()
        self._parts = Watch(
            observers=(self.exceptions, self.coverage, *self.writes.observers),
            forgives=partial(self.exceptions.judge, part="a lifespan"),
        )
        self.database: Database | None = None
        self._holders = Holders(self.engine.memory.store.snapshot)
        self._changes = _Changes(self.engine, self.notebook.prefix)
        self.engine.memory.store.follow(self._changes)
        store = self.engine.memory.store
        store.follow(Schedules(store, app.name, self.notebook))
        for journal in ("reply/~", "journal/", "workflow/log/", "topic/done/", "actor/step/"):
            store.follow(Journal(store, f"{app.name}/{journal}", self.notebook))
        self.events: EventLedger = EventLedger(store, app.name, self.notebook)
        store.follow(self.events)
        self.replicas: ReplicaLedger | None = (
            ReplicaLedger(world, self.notebook, trial.settle_s) if "replication" in app.features else None
        )
        self.edges: Edges | None = (
            Edges(self.engine, trial, app, self.replicas, self._parts)
            if trial.edges and self.replicas
            else None
        )
        self.actors: ActorJudge = ActorJudge(store, self.notebook)
        if "actors" in app.features:
            store.follow(self.actors)

    @property
    def changes(self) -> int:
        """A number that rises with each commit to the maps, or to the program's own database."""
        return (
            self._changes.count + self.world.sqlite.changes + (self.database.changes if self.database else 0)
        )

    def watch(self, host: str, *, client: bool = False, quiet: bool = False) -> Watch:
        """Return what reports the operations of `host` to the notebook."""
        gate = self.gate if client else None
        ledgers = [self.replicas] if self.replicas else []
        return Watch(
            lambda ports: recorded(
                ports if quiet else aimed(ports, self.aim, host), self.notebook, host, gate=gate, quiet=quiet
            ),
            [
                *recorders(host, self.notebook, self._holders),
                self.events.observer(host),
                self.actors,
                self.under_way,
                *ledgers,
                *self._parts.observers,
            ],
            [*(each.block() for each in ledgers), workers_block(self.world, self.aim, self.exceptions)],
            self._parts.forgives,
            # During an upgrade, one version may have to wait until the other has gone.
            (Unsupported,) if self.trial.old else (Unsupported, InvalidConfiguration),
        )


class _Changes(MemoryWatch):
    """Counts the commits to the maps."""

    __slots__ = ("count",)

    def __init__(self, engine: StandIn, prefix: str) -> None:
        super().__init__(engine.memory.store, prefix)
        self.count = 0

    def offer(self, batch: Batch) -> None:
        self.count += 1
