"""The simulated world: hosts, the network between them, and the operations that a test performs on both.

    async def main(world: World) -> None:
        await world.start("db", serve_database)
        await world.start("app", serve_app, "db")
        world.partition({"app"}, {"db"})
        await asyncio.sleep(10)
        world.heal()
        reader, writer = await asyncio.open_connection("app", 8080)

    run(main, seed=7)

Code reaches a host by its name, through ordinary asyncio. The test's own code runs outside all hosts: it sees
the true virtual time, without clock skew, and faults do not affect its connections.
"""

import asyncio
import contextlib
import dataclasses
import gc
import signal as signals
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

from coterie._core.ranges import in_seconds
from coterie.errors import InvalidArgument

from .errors import ProcessFailed
from .host.install import installed
from .host.modules import PrivateModules
from .host.process import Host, Main, Process, ProcessState, freeze
from .host.seal import checking_sandbox
from .host.sqlite_files import SqliteFiles
from .loop.scope import ProcessScope
from .loop.tasks import pending_tasks
from .network.fabric import Fabric
from .network.links import Conditions, Cut
from .network.loop import SimulationLoop
from .storms import Fault, Injected, Plan, Storm
from .tape import Edits, Stream, Tape
from .trace import Trace

Inject = Callable[["World", Stream, Sequence[str]], Injected | None]
CLASSES: dict[str, Inject] = {}
"""The function that injects each class of fault, by class name. The `faults` module registers them."""


class World:
    """The hosts and network of one simulation. `run`, `coterie sim` or the pytest plugin creates it.

    `private` names the application's modules and packages of which every host gets its own copy. Operations
    on hosts take effect immediately.
    """

    def __init__(
        self,
        tape: Tape,
        *,
        conditions: Conditions | None = None,
        private: Iterable[str] = (),
        max_events: int = 50_000_000,
        max_time_s: float | timedelta = 1e9,
        record: int = 0,
    ) -> None:
        max_time_s = in_seconds(max_time_s)
        self.tape = tape
        self.trace: Trace = Trace(keep=record)
        self.loop: SimulationLoop = SimulationLoop(tape, trace=self.trace, max_events=max_events)
        self.loop.end_s = max_time_s
        self.network: Fabric = self.loop.fabric
        self.hosts: dict[str, Host] = {}
        self.modules: PrivateModules = PrivateModules(private, lambda: self.loop.environment)
        self.sqlite: SqliteFiles = SqliteFiles(self.loop)
        self._engine_faults: dict[str, Callable[[Stream], Injected | None]] = {}
        """Faults of the class `engine`, by the name of the engine."""
        self.members: Members | None = None
        """The nodes that faults of the class `scale` add and remove."""
        self._replace_disk: Callable[[str, Stream], str] = lambda _name, _stream: ""
        """A hook that may replace the disk of a host that a fault has stopped.

        It returns a description of the replacement, or an empty string.
        """
        self.storms: list[Storm] = []
        """All storms (periods of fault injection) that have started so far."""
        self.strict = True
        """Whether `run` fails if a process's main coroutine raised, or attempted a refused operation."""
        self._processes = 0
        self._restarts: dict[str, list[tuple[Main | str, tuple[object, ...]]]] = {}
        self.loop.on_exit = self._exited
        if conditions is not None:
            self.network.set_conditions(conditions)

    # Time and the trace.

    @property
    def time(self) -> float:
        """The true virtual time, without clock skew, in seconds since the simulation began."""
        return self.loop.time()

    def note(self, kind: str, host: str = "world", **detail: object) -> None:
        """Add an event to the trace's hash, and to the recorded events if recording is on."""
        self.trace.mark(self.loop.time(), host, kind, **detail)

    # Hosts and processes.

    def host(self, name: str) -> Host:
        """Return the host called `name`; raise `InvalidArgument` if there is none."""
        try:
            return self.hosts[name]
        except KeyError:
            known = ", ".join(self.hosts) or "none"
            raise InvalidArgument(f"unknown host {name!r}; the hosts are {known}") from None

    def add_host(self, name: str) -> Host:
        """Return the host called `name`, creating it without any process if it does not exist."""
        if name not in self.hosts:
            if not name or name == self.loop.world.name:
                raise InvalidArgument(f"invalid host name {name!r}")
            self.hosts[name] = Host(self.loop, name, len(self.hosts) + 1)
        return self.hosts[name]

    async def start(
        self, name: str, main: Main | str, *args: object, path: Iterable[str] | None = None
    ) -> Process:
        """Run `main(*args)` as a process on the host `name`, creating the host if necessary.

        `main` is a coroutine function or a string `module:function`. With a string, each host gets its own
        copy of that module. With `path`, the host searches these folders first for the application's modules
        from now on, so it can run a different version of the application.

        Returns after the process has run for one iteration of the event loop. It may have finished by then.
        """
        if path is not None:
            self._set_path(self.add_host(name), path)
        process = self.launch(name, main, *args)
        await asyncio.sleep(0)
        return process

    def launch(self, name: str, main: Main | str, *args: object) -> Process:
        """Like `start`, but return before the process has run."""
        host = self.add_host(name)
        if not host.stack.up:
            host.stack.boot()
        self._restarts.setdefault(name, []).append((main, args))
        return self._launch(host, main, args)

    def spawn(self, name: str, main: Main, *args: object) -> Process:
        """Like `launch`, but the process is not started again when its host restarts."""
        return self._launch(self.host(name), main, args)

    def _launch(self, host: Host, main: Main | str, args: tuple[object, ...]) -> Process:
        self._processes += 1
        process = Process(host, self._processes, _placeholder, args)
        with self.loop.within(process.scope):
            process.main = self.modules.find(host, main)
        host.processes.append(process)
        self.note("start", host.name, pid=process.pid)
        process.start()
        return process

    def kill(self, name: str) -> None:
        """Kill a host's processes as `kill -9` does: no `finally` runs, and the kernel closes sockets."""
        host = self.host(name)
        self.note("kill", name)
        for process in host.running:
            process._end(ProcessState.KILLED)

    def crash(self, name: str) -> None:
        """Cut a host's power: its peers are not notified, and unsynced data may be lost."""
        host = self.host(name)
        self.note("crash", name)
        host.stack.lose_power()
        for process in host.running:
            process._end(ProcessState.KILLED)
        host.disk.lose_power()

    def restart(self, name: str, *, path: Iterable[str] | None = None) -> None:
        """Kill a host's processes and start them again, as a service manager does.

        `path` works as for `start`. Pass `()` to select the default version of the application.
        """
        host = self.host(name)
        if host.running:
            self.kill(name)
        self._set_path(host, host.path if path is None else path)
        host.stack.boot()
        for main, args in self._restarts.get(name, ()):
            self._launch(host, main, args)

    @staticmethod
    def _set_path(host: Host, path: Iterable[str]) -> None:
        if host.running:
            raise InvalidArgument(f"{host.name} is already running, and has imported its program")
        host.path = (path,) if isinstance(path, str) else tuple(path)
        host.modules = {}

    def revive(self, name: str) -> None:
        """Restart a host, unless it has a running process."""
        if not self.host(name).running:
            self.restart(name)

    def forget(self, name: str) -> None:
        """Make `restart` and `revive` start nothing on a host. Running processes continue."""
        self._restarts.pop(name, None)

    def slow(self, name: str, step_s: float | timedelta) -> None:
        """Make every step of a host's processes take `step_s` seconds. Pass 0 for full speed."""
        step_s = in_seconds(step_s)
        self.note("slow", name, step_s=step_s)
        for process in self.host(name).running:
            process.slow(step_s)

    def signal(self, name: str, number: int = signals.SIGTERM) -> None:
        """Send a signal to all processes of a host."""
        self.note("signal", name, number=number)
        for process in self.host(name).running:
            process.signal(number)

    def pause(self, name: str, duration_s: float | timedelta | None = None) -> None:
        """Stop a host's processes as SIGSTOP does, for `duration_s` or until `resume`."""
        duration_s = in_seconds(duration_s)
        host = self.host(name)
        self.note("pause", name, duration_s=duration_s)
        paused = host.running
        for process in paused:
            process.pause()
        if duration_s is not None:
            self.later(duration_s, lambda: _resume(paused))

    def resume(self, name: str) -> None:
        """Resume the paused processes of a host."""
        self.note("resume", name)
        for process in self.host(name).running:
            process.resume()

    async def wait(self, name: str) -> None:
        """Wait until all running processes of the host have exited."""
        for process in self.host(name).running:
            await asyncio.shield(process.ended)

    def _exited(self, scope: ProcessScope, error: BaseException) -> None:
        """Handle a call to `sys.exit` in a simulated process."""
        process = self.loop.environments[scope]
        if isinstance(process, Process):
            if not isinstance(error, SystemExit) or error.code not in {0, None}:
                process.error = error
            process._end(ProcessState.ENDED)

    # Clocks.

    def clock(
        self, name: str, *, offset_s: float | timedelta | None = None, drift_ppm: float | None = None
    ) -> None:
        """Offset a host's wall clock from true time, or make its clocks run fast or slow, from now on."""
        offset_s = in_seconds(offset_s)
        self.note("clock", name, offset_s=offset_s, drift_ppm=drift_ppm)
        self.host(name).clock.set(offset_s=offset_s, drift_ppm=drift_ppm)

    # The network.

    def partition(self, *groups: Iterable[str]) -> tuple[Cut, ...]:
        """Block all traffic between hosts of different groups, in both directions.

        A host that is in no group can reach all hosts. A host that is in several groups bridges them, which
        makes the partition partial. A single group is cut off from all other hosts that currently exist.
        Returns the cuts, which can be passed to `heal`.
        """
        sets = [frozenset(self._names(group)) for group in groups]
        if len(sets) == 1:
            sets.append(frozenset(self.hosts) - sets[0])
        cuts = [Cut(one - other, other - one) for one in sets for other in sets if one is not other]
        for cut in cuts:
            self.network.cut(cut)
        self.note("partition", groups=[sorted(each) for each in sets])
        return tuple(cuts)

    def block(self, sources: Iterable[str], targets: Iterable[str]) -> tuple[Cut, ...]:
        """Block traffic from `sources` to `targets`, leaving the other direction open."""
        cut = Cut(frozenset(self._names(sources)), frozenset(self._names(targets)))
        self.network.cut(cut)
        self.note("block", sources=sorted(cut.sources), targets=sorted(cut.targets))
        return (cut,)

    def heal(self, cuts: Iterable[Cut] | None = None) -> None:
        """Undo the given cuts, or by default all cuts."""
        self.note("heal")
        self.network.heal(cuts)

    def link(self, source: str, target: str, *, both: bool = True, **conditions: Any) -> None:
        """Change the conditions of the link between two hosts.

        The keywords are the fields of `Conditions`.
        """
        self._names((source, target))
        pairs = [(source, target), (target, source)] if both else [(source, target)]
        for pair in pairs:
            before = self.network.undisturbed(pair)
            self.network.set_conditions(dataclasses.replace(before, **conditions), pair)
        changed = self.network.undisturbed((source, target))
        self.note("link", source, target=target, **{name: getattr(changed, name) for name in conditions})

    def reset(self, source: str, target: str) -> int:
        """Reset both ends of all connections between two hosts, and return the number of connections."""
        there = self.network.get(target)
        endpoints = [each for each in self.network.get(source).endpoints if each.peer.stack is there]
        for endpoint in endpoints:
            endpoint.reset_both_ends()
        self.note("reset", source, target=target, connections=len(endpoints))
        return len(endpoints)

    def _names(self, names: Iterable[str]) -> list[str]:
        found = [names] if isinstance(names, str) else list(names)
        for name in found:
            self.host(name)
        return found

    def conditions_between(self, source: str, target: str) -> Conditions:
        """Return the conditions of the link from `source` to `target`."""
        return self.network.link(self.network.get(source), self.network.get(target)).conditions

    # Faults.

    @contextlib.asynccontextmanager
    async def storm(
        self,
        duration_s: float | timedelta,
        *,
        classes: Iterable[str] | None = None,
        hosts: Iterable[str] | None = None,
        most: int = 12,
        use_swarm: bool = True,
    ) -> AsyncGenerator[Storm]:
        """Inject random faults for the next `duration_s` seconds. Leaving the block stops and undoes them.

        `classes` limits the classes of faults, and `hosts` limits their targets, which default to all current
        hosts. Each universe enables about half of the classes, unless `use_swarm` is false. Leaving the block
        does not wait for `duration_s` to pass, so sleep inside it.
        """
        duration_s = in_seconds(duration_s)
        enabled = swarm(self.tape, classes) if use_swarm else _checked_classes(classes)
        names = list(self.hosts if hosts is None else self._names(hosts))
        label = f"fault{len(self.storms)}" if self.storms else "fault"
        plan = Plan.draw(self.tape, enabled, duration_s, most=most, name=label)
        storm = Storm(self.loop, plan, partial(self._inject, names))
        self.storms.append(storm)
        try:
            yield storm
        finally:
            storm.end()
            self.note("calm")

    def _inject(self, names: Sequence[str], fault: Fault) -> Injected | None:
        targets = names if self.members is None else self.members.targets(names)
        return CLASSES[fault.kind](self, self.tape._stream(fault.label), targets)

    # Running.

    def later(self, delay_s: float | timedelta, action: Callable[[], object]) -> Any:
        """Call `action` after `delay_s` seconds, outside any host."""
        delay_s = in_seconds(delay_s)
        return self.loop.call_in_world(self.loop.time() + delay_s, action)

    def run[T](self, main: Callable[[World], Coroutine[Any, Any, T]]) -> T:
        """Run `main(world)` to completion and return its result.

        Propagates any exception from `main`. If the world is `strict`, also raises `ProcessFailed` if a
        process raised an exception.
        """
        with _freeze_old_objects(), installed(), checking_sandbox(), self.modules.installed():
            result: T = self.loop.run_until_complete(main(self))
        if self.strict:
            self.check_processes()
        return result

    def check_processes(self) -> None:
        """Raise `ProcessFailed` if a process's main coroutine raised, or else the first refusal, if any."""
        for host in self.hosts.values():
            for process in host.processes:
                if process.error is not None:
                    name = type(process.error).__name__
                    raise ProcessFailed(
                        f"the process on {host.name} ended with {name}: {process.error}",
                        hint="catch it in the program; if the scenario expects it, set world.strict = False",
                    ) from process.error
        if self.loop.refusals:
            raise self.loop.refusals[0]

    def digest(self) -> str:
        """Return a hash of everything that has happened. It is the same in every run of a seed."""
        return self.loop.digest()

    def close(self) -> None:
        """End the simulation. Unfinished tasks stop where they are, without running `finally` blocks."""
        for task in pending_tasks(self.loop):
            freeze(task)
            # A frozen task is never freed, so it would slow down every later listing of tasks.
            asyncio._unregister_task(task)
        self.loop.close()
        self.sqlite.close()


class Members:
    """The nodes of one simulated cluster. Each node runs `main(*args)` and stops on SIGTERM.

    The nodes are called `node-1` to `node-<count>`. Nodes that join later get the next numbers, each on a new
    machine. Faults of the class `scale` add and remove the nodes of `world.members`.
    """

    def __init__(self, world: World, count: int, main: Main | str, *args: object) -> None:
        self.first: tuple[str, ...] = tuple(f"node-{number + 1}" for number in range(count))
        """The nodes that the cluster begins with."""
        self._world = world
        self._main = main
        self._args = args
        self._joined: list[str] = []
        self._leaving: dict[str, list[Process]] = {}

    async def start(self) -> None:
        """Start the nodes in `first`."""
        for name in self.first:
            await self._world.start(name, self._main, *self._args)

    @property
    def present(self) -> list[str]:
        """The nodes that are running and have not been asked to leave."""
        world = self._world
        known = [name for name in (*self.first, *self._joined) if name in world.hosts]
        return [name for name in known if name not in self._leaving and world.host(name).running]

    def join(self) -> str:
        """Start a node on a new machine, and return its name."""
        name = f"node-{len(self.first) + len(self._joined) + 1}"
        self._joined.append(name)
        self._world.launch(name, self._main, *self._args)
        return name

    def leave(self, name: str, *, for_good: bool = False) -> None:
        """Send SIGTERM to a node. With `for_good`, the node is not restarted afterwards."""
        self._leaving[name] = self._world.host(name).running
        self._world.signal(name, signals.SIGTERM)
        if for_good:
            self._world.forget(name)

    def rejoin(self, name: str) -> None:
        """Restart a node that was asked to leave, killing it first if it is still running."""
        lingering = [process for process in self._leaving.pop(name, ()) if process.alive]
        if lingering:
            self._world.kill(name)
        self._world.revive(name)

    def recall(self) -> None:
        """Restart the nodes that joined later and are no longer running, on their old disks."""
        for name in self._joined:
            if not self._world.host(name).running:
                self._leaving.pop(name, None)
                self._world.launch(name, self._main, *self._args)

    def targets(self, names: Sequence[str]) -> tuple[str, ...]:
        """Return the hosts that faults may hit: `names` and, if it includes nodes, the nodes that joined."""
        if not set(self.first) & set(names):
            return tuple(names)
        present = self.present
        return (*names, *(name for name in self._joined if name in present and name not in names))


def swarm(tape: Tape, classes: Iterable[str] | None = None) -> tuple[str, ...]:
    """Return the fault classes that are enabled for this seed: about half of `classes`, or of all.

    Faults of one class often hide bugs that another class would reveal (swarm testing, Groce et al., 2012).
    """
    return tuple(name for name in _checked_classes(classes) if tape._stream(f"swarm/{name}").chance(0.5))


def _checked_classes(classes: Iterable[str] | None) -> tuple[str, ...]:
    """Return `classes`, or all fault classes for None. Raises `InvalidArgument` for an unknown class."""
    wanted = tuple(CLASSES if classes is None else classes)
    for name in wanted:
        if name not in CLASSES:
            raise InvalidArgument(f"unknown class of faults {name!r}; choose from {', '.join(CLASSES)}")
    return wanted


@contextlib.contextmanager
def _freeze_old_objects() -> Generator[None]:
    """Exempt objects that are older than the `with` block from garbage collection.

    Their finalizers would mistake a simulated host for the real machine.
    """
    if not gc.isenabled():
        yield
        return
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def _resume(processes: Iterable[Process]) -> None:
    for process in processes:
        process.resume()


async def _placeholder() -> None:
    """Stand in for a process's main function until the host's own copy of that function is imported."""


def run[T](
    main: Callable[[World], Coroutine[Any, Any, T]],
    *,
    seed: int = 0,
    edits: Edits | None = None,
    **options: Any,
) -> T:
    """Run one simulation in this process and return the result of `main(world)`. `options` go to `World`."""
    world = World(Tape(seed, edits), **options)
    with contextlib.closing(world):
        return world.run(main)
