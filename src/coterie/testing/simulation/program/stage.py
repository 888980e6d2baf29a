"""The engine of one universe of an app, and all that collects evidence in it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from importlib import import_module

from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.operations import Observer
from coterie._core.kernel.runtime import Block
from coterie._core.node import App
from coterie._core.ports.store import ChangeBatch
from coterie.errors import InvalidConfiguration, Unsupported

from ...declarations import SimulationDeclarations
from ...extensions import modules_for
from ..database.host import SimulatedDatabase
from ..nodes import HostWatcher
from ..standin import StandIn
from ..world import World
from .aim import Aim
from .aimed_ports import aimed
from .broken import Broken
from .coverage import Coverage
from .evidence import Noted
from .exceptions import Exceptions
from .notebook import Notebook
from .recording import Gate, recorded
from .swarm import ClientRhythm
from .trial import Trial
from .watching import Holders, UnderWay, recorders
from .workers import workers_block
from .writes import Writes

__all__ = ["Plugin", "Stage", "plugins_for"]


class Stage:
    """What the nodes, clients and checks of one universe share."""

    def __init__(self, world: World, trial: Trial, app: App, plugins: Iterable[type[Plugin]] = ()) -> None:
        self.world = world
        self.trial = trial
        self.app = app
        """The app with its declarations. Hosts run copies of their own, except in a Django project."""
        self.declared: SimulationDeclarations = app.state(SimulationDeclarations)
        self.engine: StandIn = StandIn(world, weak=trial.weak)
        self.notebook: Notebook = Notebook(app.name, lambda: round(world.time * 1e9))
        self.workload_seed: int = world.tape.stream("workload").seed()
        self.gate: Gate = Gate()
        self.rest: Gate = Gate()
        """While it is closed, no run of a workload begins, and no look at promises."""
        self.under_way: UnderWay = UnderWay(world.loop)
        self.aim: Aim = Aim(world)
        self.beat: ClientRhythm = ClientRhythm(world.tape)
        self.writes: Writes = Writes(world, self.notebook)
        self.exceptions: Exceptions = Exceptions(world, app, self.writes, is_upgrade=bool(trial.old))
        self.coverage: Coverage = Coverage()
        self.parts: HostWatcher = HostWatcher(
            observers=(self.exceptions, self.coverage, *self.writes.observers),
            forgives=partial(self.exceptions.judge, part="a lifespan"),
        )
        """Notes which parts of the program run on a host, and judges their exceptions."""
        self.database: SimulatedDatabase | None = None
        self._holders = Holders(self.engine.memory.store.snapshot)
        self._changes = _Changes(self.engine, self.notebook.prefix)
        self.engine.memory.store.follow(self._changes)
        self.plugins: list[Plugin] = [kind(self) for kind in plugins]

    @property
    def changes(self) -> int:
        """A number that rises with each commit to the maps, or to the program's own database."""
        return (
            self._changes.count + self.world.sqlite.changes + (self.database.changes if self.database else 0)
        )

    def watch(self, host: str, *, client: bool = False, quiet: bool = False) -> HostWatcher:
        """Return what reports the operations of `host` to the notebook."""
        gate = self.gate if client else None
        return HostWatcher(
            lambda ports: recorded(
                ports if quiet else aimed(ports, self.aim, host), self.notebook, host, gate=gate, quiet=quiet
            ),
            [
                *recorders(host, self.notebook, self._holders),
                *(each for plugin in self.plugins for each in plugin.observers(host)),
                self.under_way,
                *self.parts.observers,
            ],
            [
                *(each for plugin in self.plugins for each in plugin.blocks()),
                workers_block(self.world, self.aim, self.exceptions),
            ],
            self.parts.forgives,
            # During an upgrade, one version may have to wait until the other has gone.
            (Unsupported,) if self.trial.old else (Unsupported, InvalidConfiguration),
        )


class Plugin:
    """Adds something to one universe: what an extension needs there, or further checks.

    A module offers its subclass as `PLUGIN`. The methods are listed in the order in which they are called.
    """

    work: Sequence[str] = ()
    """The prefixes of the Store whose entries are unfinished work. Time jumps only when there are none."""
    judges_before_jumps: bool = False
    """Whether `judge` must also be called before time jumps, because some evidence expires."""
    finish_s: float = 0.0
    """How long `finish` may take."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage

    @classmethod
    def prepare(cls, trial: Trial, app: App) -> None:
        """Raise if the app cannot be simulated, and import what all universes will need."""

    @classmethod
    def parts(cls, app: App) -> Iterable[str]:
        """Return more parts of the program, named as `coverage.parts_of` names them."""
        return ()

    def observers(self, host: str) -> Iterable[Observer]:
        """Return further observers for a node or a client."""
        return ()

    def blocks(self) -> Iterable[type[Block]]:
        """Return further blocks for a node or a client."""
        return ()

    def edge_maps(self) -> str:
        """Return the maps that the calling node serves to edge nodes."""
        return ""

    async def start(self, nodes: Sequence[str]) -> Iterable[str]:
        """Start further hosts after the nodes, and return those that faults may hit."""
        return ()

    def timers(self) -> Iterable[tuple[float, float | None]]:
        """Return what must happen on time: when, in seconds since 1970, and its period if it repeats."""
        return ()

    async def before_jump(self) -> None:
        """Wait for whatever must be finished before hours or months pass."""

    async def settle(self) -> None:
        """Wait for the hosts to agree, after the faults and before the last check of the promises."""

    async def finish(self, app: App) -> None:
        """Wait for the remaining work, after the last check. This runs on the observer, with its `app`."""

    async def judge(self) -> Broken | None:
        """Return the first guarantee that was broken, or else one that could not be judged."""
        return None

    def statistics(self) -> Mapping[str, object]:
        """Return entries for the result of the universe. See `Progress.add`."""
        return {}

    def operations(self) -> Iterable[Noted]:
        """Return the operations for the diagram that are not in the notebook."""
        return ()


def plugins_for(trial: Trial, app: App) -> list[type[Plugin]]:
    """Return the plugins for the extensions of `app` and for `trial.judges`, and prepare them."""
    modules = modules_for(f"{__package__}.extensions", app)
    plugins: list[type[Plugin]] = [module.PLUGIN for module in modules]
    if trial.judges:
        try:
            plugins.append(import_module(trial.judges).PLUGIN)
        except (ImportError, AttributeError) as error:
            raise InvalidConfiguration(f"the judges {trial.judges!r} cannot be loaded: {error}") from error
    if trial.edges and not any(extension.works_offline for extension in app.extensions):
        raise InvalidConfiguration(
            f"the app {app.name!r} has no eventual or causal map that edges could sync"
        )
    for plugin in plugins:
        plugin.prepare(trial, app)
    return plugins


class _Changes(MemoryWatch):
    """Counts the commits to the maps."""

    __slots__ = ("count",)

    def __init__(self, engine: StandIn, prefix: str) -> None:
        super().__init__(engine.memory.store, prefix)
        self.count = 0

    def offer(self, batch: ChangeBatch) -> None:
        self.count += 1
