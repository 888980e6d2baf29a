"""The state that the parts of one simulation share (`Stage`), and the hooks for extending it (`Plugin`)."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib import import_module

from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.operations import Observer
from coterie._core.kernel.runtime import Block
from coterie._core.node import App, Ports
from coterie._core.ports.store import ChangeBatch
from coterie.errors import InvalidConfiguration, Unsupported

from ...declarations import SimulationDeclarations
from ...extensions import gateways_for, modules_for
from ..database.host import SimulatedDatabase
from ..nodes import HostWatcher
from ..standin import StandIn
from ..world import World
from .checks.broken import BrokenPromise
from .checks.exceptions import ExceptionChecker
from .faults.aimed import FaultInjector
from .faults.ports import with_faults
from .faults.swarm import ClientRhythm
from .faults.workers import workers_block
from .recording.coverage import Coverage
from .recording.entries import RecordedOperation
from .recording.history import SimulationHistory
from .recording.observers import LockHolders, RunningHandlers, recorders
from .recording.ports import Gate, recorded
from .recording.writes import RecentWrites
from .trial import Trial

_GATEWAY_PORT = 8400


def trials_of(trial: Trial, app: App) -> list[tuple[Trial, App]]:
    """Return `trial` with its app, and then a trial for each app that is simulated together with it."""
    trials = [(trial, app)]
    for name, other in app.state(SimulationDeclarations).other_apps.items():
        trials.append((replace(trial, app=f"{trial.app}#{name}", edges=0, sync=""), other))
    return trials


class Stage:
    """The engine and the history of one app, and the fault injector and checkers that all hosts share.

    In a simulation of several apps, each further app has a stage that shares those parts with the `first`.
    """

    def __init__(
        self,
        world: World,
        trial: Trial,
        app: App,
        plugins: Iterable[type[Plugin]] = (),
        first: Stage | None = None,
    ) -> None:
        self.world = world
        self.trial = trial
        self.app = app
        """The app with its declarations. Hosts run copies of their own, except in a Django project."""
        self.declared: SimulationDeclarations = app.state(SimulationDeclarations)
        engine = "engine" if first is None else f"{app.name}-engine"
        self.engine: StandIn = StandIn(world, engine, weak=trial.weak)
        prefix = "node" if first is None else app.name
        self.nodes: tuple[str, ...] = tuple(f"{prefix}-{number + 1}" for number in range(trial.nodes))
        """The hosts of the nodes that the app begins with."""
        self.history: SimulationHistory = SimulationHistory(app.name, lambda: round(world.time * 1e9))
        if first is None:
            self._create_shared_parts()
        else:
            self._share_parts_of(first)
        self.apps.append(self)
        self.database: SimulatedDatabase | None = None
        self._holders = LockHolders(self.engine.memory.store.snapshot)
        self._changes = _CommitCounter(self.engine, self.history.prefix)
        self.engine.memory.store.follow(self._changes)
        self.plugins: list[Plugin] = [kind(self) for kind in plugins]

    def _create_shared_parts(self) -> None:
        world = self.world
        self.apps: list[Stage] = []
        """The stages of all simulated apps, beginning with the one that has the workloads."""
        self.workload_seed: int = world.tape._stream("workload").seed()
        self.gate: Gate = Gate()
        """Closed during an invariant check, to hold back the clients' next requests."""
        self.jump_gate: Gate = Gate()
        """Closed during a time jump, so that no workload run and no invariant check starts."""
        self.running_handlers: RunningHandlers = RunningHandlers(world.loop)
        self.injector: FaultInjector = FaultInjector(world)
        self.rhythm: ClientRhythm = ClientRhythm(world.tape)
        self.writes: RecentWrites = RecentWrites(world, self.history)
        self.exceptions: ExceptionChecker = ExceptionChecker(
            world, self.app, self.writes, is_upgrade=bool(self.trial.old)
        )
        self.coverage: Coverage = Coverage()
        self.parts: HostWatcher = HostWatcher(
            observers=(self.exceptions, self.coverage, *self.writes.observers),
            forgives=partial(self.exceptions.judge, part="a lifespan"),
        )
        """The observers that record a host's code coverage and check its exceptions."""

    def _share_parts_of(self, first: Stage) -> None:
        self.apps = first.apps
        self.history.share_numbers(first.history)
        self.gate = first.gate
        self.running_handlers = first.running_handlers
        self.injector = first.injector
        self.exceptions = first.exceptions
        self.parts = replace(first.parts, observers=(first.exceptions, first.coverage))
        self.injector.other_nodes.update(self.nodes)
        self.exceptions.learn(self.app)

    @property
    def changes(self) -> int:
        """A number that rises with each commit to the maps, or to the own database, of any app."""
        count = sum(stage._changes.count for stage in self.apps) + self.world.sqlite.changes
        if self.database:
            count += self.database.changes
        return count

    @property
    def activity(self) -> int:
        """A number that rises whenever an operation of any app begins or ends."""
        return sum(stage.history.activity for stage in self.apps)

    @property
    def is_busy(self) -> bool:
        """Whether an operation of any app is in flight."""
        return any(stage.history.busy for stage in self.apps)

    @property
    def all_plugins(self) -> list[Plugin]:
        """The plugins of all apps."""
        return [plugin for stage in self.apps for plugin in stage.plugins]

    def watch(self, host: str, *, client: bool = False, quiet: bool = False) -> HostWatcher:
        """Return the port wrappers, observers and components that instrument `host`.

        A `client` is paused during invariant checks. A `quiet` host makes them, and gets no aimed faults.
        """
        gate = self.gate if client else None

        def wrap(ports: Ports) -> Ports:
            if not quiet:
                ports = with_faults(ports, self.injector, host)
            return recorded(ports, self.history, host, gate=gate, quiet=quiet)

        observers = recorders(host, self.history, self._holders)
        for plugin in self.plugins:
            observers.extend(plugin.observers(host))
        observers += [self.running_handlers, *self.parts.observers]
        blocks: list[type[Block]] = []
        for plugin in self.plugins:
            blocks.extend(plugin.blocks())
        blocks.extend(self._gateway_blocks())
        blocks.append(workers_block(self.world, self.injector, self.exceptions))
        # During an upgrade, one version may have to wait until the other has gone.
        fatal = (Unsupported,) if self.trial.old else (Unsupported, InvalidConfiguration)
        return HostWatcher(wrap, observers, blocks, self.parts.forgives, fatal)

    def _gateway_blocks(self) -> list[type[Block]]:
        """Return the blocks that connect a host to the other apps."""
        nodes = {stage.app.name: partial(tuple, stage.nodes) for stage in self.apps}
        modules = gateways_for([stage.app for stage in self.apps])
        return [module.gateway_block(f"{{}}:{_GATEWAY_PORT}".format, nodes) for module in modules]


class Plugin:
    """The hooks by which an extension or a `--checks` module adds hosts and checks to a simulation.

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
        """Raise if the app cannot be simulated, and import modules before the simulations are forked."""

    @classmethod
    def parts(cls, app: App) -> Iterable[str]:
        """Return more names for the coverage report, such as `handler mail`. See `coverage.parts_of`."""
        return ()

    def observers(self, host: str) -> Iterable[Observer]:
        """Return further observers for a node or a client."""
        return ()

    def blocks(self) -> Iterable[type[Block]]:
        """Return additional components to open on each node and client."""
        return ()

    def edge_maps(self) -> str:
        """Return the maps that the calling node serves to edge nodes."""
        return ""

    async def start(self, nodes: Sequence[str]) -> Iterable[str]:
        """Start further hosts after the nodes, and return those that faults may hit."""
        return ()

    def timers(self) -> Iterable[tuple[float, float | None]]:
        """Return the timers that a time jump must not skip, as (Unix time, period or None)."""
        return ()

    async def before_jump(self) -> None:
        """Wait for work that must finish before the simulated time skips hours or months."""

    async def settle(self) -> None:
        """Wait for the hosts to converge, after the faults and before the final invariant check."""

    async def finish(self, app: App) -> None:
        """Wait for remaining work after the final invariant check. `app` is the checking host's copy."""

    async def judge(self) -> BrokenPromise | None:
        """Return the first violated guarantee, or else an inconclusive check, or else None."""
        return None

    def statistics(self) -> Mapping[str, object]:
        """Return counters to add to the simulation's result. See `CampaignProgress.add`."""
        return {}

    def operations(self) -> Iterable[RecordedOperation]:
        """Return operations that the plugin has recorded itself, to be shown in the diagram."""
        return ()


def plugins_for(trial: Trial, app: App) -> list[type[Plugin]]:
    """Return the plugins for the extensions of `app` and for `trial.checks`, and prepare them."""
    modules = modules_for(f"{__package__}.extensions", app)
    plugins: list[type[Plugin]] = [module.PLUGIN for module in modules]
    if trial.checks:
        try:
            plugins.append(import_module(trial.checks).PLUGIN)
        except (ImportError, AttributeError) as error:
            raise InvalidConfiguration(f"the checks {trial.checks!r} cannot be loaded: {error}") from error
    if trial.edges and not any(extension.works_offline for extension in app._extensions):
        raise InvalidConfiguration(
            f"the app {app.name!r} has no eventual or causal map that edges could sync"
        )
    for plugin in plugins:
        plugin.prepare(trial, app)
    return plugins


class _CommitCounter(MemoryWatch):
    """Counts the commits to the maps."""

    __slots__ = ("count",)

    def __init__(self, engine: StandIn, prefix: str) -> None:
        super().__init__(engine.memory.store, prefix)
        self.count = 0

    def offer(self, batch: ChangeBatch) -> None:
        self.count += 1
