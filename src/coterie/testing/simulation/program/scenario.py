"""One simulation of an app: starts its nodes and clients, injects faults, and checks its invariants.

    for result in explore_pinned(Target(f"{__name__}:scenario", (Trial(app="shop:app"),)), requests): ...

The hosts are `engine`, `node-1`, `node-2`, ..., one for each client of a workload, named after it, and
`observer`, which checks the app's `always` and `eventually` conditions. A further app called `billing` has
the hosts `billing-engine`, `billing-1`, `billing-2`, and so on.
"""

import asyncio
import math
import socket
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from importlib import import_module
from typing import Any

from coterie._core.kernel.declarations import load
from coterie._core.node import App
from coterie._core.tasks.workflow import Workflow

from ...declarations import SimulationDeclarations
from ...extensions import gateways_for
from ..database import fake_redis
from ..database.host import HOST
from ..database.setup import make_template, own_database
from ..host import django_project
from ..host.deadlocks import find_deadlock
from ..host.install import installed
from ..host.patched_sets import compile_ahead
from ..nodes import load_app, run_node
from ..universes.universe import Inconclusive, Scenario, Violation
from ..world import CLASSES, Members, World
from .checks.broken import BrokenPromise
from .checks.exceptions import raise_failure
from .checks.promises import OBSERVER, PromiseChecker
from .checks.stuck_runs import SETTLE_S
from .clients import WorkloadClient
from .faults.aimed import AIMED
from .faults.swarm import faults_of, with_lease, with_length
from .faults.time_jumps import TimeJumps
from .faults.upgrade import begin_with_old, upgrade
from .outside import outside_systems, start_outside
from .recording.coverage import parts_of
from .recording.trace_events import add_to_trace
from .stage import Stage, plugins_for, trials_of
from .target import find_app
from .trial import Trial

NETWORK_FAULTS = ("partition", "latency", "loss", "bandwidth", "fragment", "reset")
"""The fault classes that also hit clients. For killing a client, see `FaultInjector.can_kill`."""


def scenario(trial: Trial) -> Scenario:
    """Return the scenario for an app; raise `InvalidConfiguration` if it has no workload."""
    app = _import_program(trial)
    trials = trials_of(trial, app)
    apps = [each for _, each in trials]
    plugins = {each.name: plugins_for(its_trial, each) for its_trial, each in trials}
    parts: list[str] = []
    for each in apps:
        parts += [*parts_of(each), *(part for plugin in plugins[each.name] for part in plugin.parts(each))]
    template = make_template(trial, app)
    # Import these once, and not in each universe.
    gateways_for(apps)
    if any(each.state(SimulationDeclarations).stand_ins for each in apps):
        import_module("aiohttp.web")

    async def universe(world: World) -> dict[str, object]:
        drawn = with_lease(with_length(trial, app, world.tape), world.tape)
        stage = Stage(world, drawn, app, plugins[app.name])
        for its_trial, other in trials_of(drawn, app)[1:]:
            Stage(world, its_trial, other, plugins[other.name], stage)
        jumps = TimeJumps(stage)
        try:
            with (
                stage.exceptions.listening(),
                stage.writes.explaining(stage.engine.memory.store),
                outside_systems(stage),
                jumps.prepared(),
            ):
                async with own_database(stage, template):
                    statistics = await _run(stage, jumps)
            return {**statistics, "parts": {part: int(part in stage.coverage.ran) for part in parts}}
        finally:
            if world.trace.recording:
                for traced in stage.apps:
                    more = (noted for plugin in traced.plugins for noted in plugin.operations())
                    add_to_trace(world, traced.history, more)

    return universe


def _import_program(trial: Trial) -> App:
    """Import the app and its libraries once, before the simulations are forked, and return the app."""
    with installed():  # A function that a shared module keeps, as in `default=time.time`, must be simulated.
        app = find_app(trial.app)
        for each in (app, *app.state(SimulationDeclarations).other_apps.values()):
            load(each)
        if django_project.is_set_up():
            django_project.prepare()
        else:
            compile_ahead()
        fake_redis.import_ahead()
    return app


async def _run(stage: Stage, jumps: TimeJumps) -> dict[str, object]:
    world = stage.world
    trial = stage.trial
    members = world.members = Members(world, trial.nodes, _node, stage)
    clients = _make_clients(stage)
    stage.injector.clients.update(client.name for client in clients)
    observer = PromiseChecker(stage)
    begin_with_old(stage, [client.name for client in clients])
    outside: list[str] = []
    for each in stage.apps:
        await each.engine.start()
        outside += await start_outside(each)
    if HOST in world.hosts:
        outside.append(HOST)
    await members.start()
    for other in stage.apps[1:]:
        for name in other.nodes:
            await world.start(name, _node, other)
    for client in clients:
        await world.start(client.name, client.main)
    await world.start(OBSERVER, observer.main)
    nodes = [name for each in stage.apps for name in each.nodes]
    hosts = [*nodes, *(each.engine.name for each in stage.apps)]
    for plugin in stage.all_plugins:
        hosts += await plugin.start(plugin.stage.nodes)
    async with _faults(stage, hosts, [*(client.name for client in clients), *outside]):
        await _run_fault_phase(stage, clients, observer)
    for name in nodes:
        world.revive(name)
    await _pass_time(stage, jumps, clients, observer)
    if not _has_failed(stage, clients, observer):
        await _settle(stage, clients)
    if not _has_failed(stage, clients, observer):
        for plugin in stage.all_plugins:
            await plugin.settle()
        await _final_check(stage, observer)
    await _raise_first_failure(stage, clients, observer)
    return _statistics(stage, clients, observer)


def _make_clients(stage: Stage) -> list[WorkloadClient]:
    clients: list[WorkloadClient] = []
    for index, declared in enumerate(stage.declared.workloads):
        clients += [WorkloadClient(stage, index, number) for number in range(declared.clients)]
    return clients


async def _run_fault_phase(stage: Stage, clients: list[WorkloadClient], observer: PromiseChecker) -> None:
    """Wait for the trial's duration or the first failure, while performing any rolling upgrade."""
    world = stage.world
    trial = stage.trial
    upgrading = asyncio.create_task(upgrade(stage)) if trial.old else None
    for second in range(math.ceil(trial.duration_s)):
        if _has_failed(stage, clients, observer):
            break
        if world.tape._stream(f"second/{second}").fraction() is None:
            break  # Shrinking has ended the fault phase here.
        await asyncio.sleep(min(1.0, trial.duration_s - second))
    if upgrading is not None:
        if _has_failed(stage, clients, observer):
            upgrading.cancel()
        else:
            await upgrading


async def _node(stage: Stage) -> None:
    stage.exceptions.learn(load_app(stage.engine, stage.trial.app))  # It may be the old version.
    served = "".join(plugin.edge_maps() for plugin in stage.plugins)
    watch = stage.watch(socket.gethostname())
    await run_node(stage.engine, stage.trial.app, lease_s=stage.trial.lease_s, watch=watch, edge_maps=served)


@asynccontextmanager
async def _faults(stage: Stage, hosts: list[str], clients: list[str]) -> AsyncGenerator[None]:
    """Within the block, inject faults into `hosts`, and network faults into `clients` as well."""
    world = stage.world
    trial = stage.trial
    faults, intensity = faults_of(trial, world.tape)
    classes = tuple(name for name in faults if name in CLASSES)
    network_classes = tuple(name for name in classes if name in NETWORK_FAULTS)
    async with AsyncExitStack() as stack:
        if classes:
            most = max(1, round(intensity * trial.duration_s / 5))
            storm = world.storm(trial.duration_s, classes=classes, hosts=hosts, most=most, use_swarm=False)
            await stack.enter_async_context(storm)
        if network_classes:
            most = max(1, round(intensity * trial.duration_s / 20))
            everybody = [*hosts, *clients]
            storm = world.storm(
                trial.duration_s, classes=network_classes, hosts=everybody, most=most, use_swarm=False
            )
            await stack.enter_async_context(storm)
        if AIMED in faults:
            await stack.enter_async_context(stage.injector.active())
        yield


def _has_failed(stage: Stage, clients: list[WorkloadClient], observer: PromiseChecker) -> bool:
    return any((stage.exceptions.failed, observer.failed, *(client.failed for client in clients)))


async def _pass_time(
    stage: Stage, jumps: TimeJumps, clients: list[WorkloadClient], observer: PromiseChecker
) -> None:
    if jumps.most():
        if any(plugin.judges_before_jumps for plugin in stage.all_plugins):
            await _check_guarantees(stage)
        await jumps.run(
            lambda: any(each.running for each in clients), lambda: _has_failed(stage, clients, observer)
        )


async def _settle(stage: Stage, clients: list[WorkloadClient]) -> None:
    """Stop the clients and wait for their last runs; raise `Violation` when one hangs."""
    world = stage.world
    for client in clients:
        client.stop()
    began_s = world.time
    while world.time < began_s + stage.trial.settle_s:
        if all(client.ended or client.failed for client in clients):
            return
        await asyncio.sleep(0.1)
    raise_failure(stage.exceptions.failed)
    world.check_processes()
    _check_locks(world)
    halfway_ns = round((began_s + stage.trial.settle_s / 2) * 1e9)
    for client in clients:
        # A client that still gets responses has a long or endless workload, and is not stuck.
        if not client.ended and not stage.history.has_succeeded_since(client.name, halfway_ns):
            await _check_guarantees(stage)
            raise Violation(
                f"the client {client.name} is stuck: it got no response in the last "
                f"{stage.trial.settle_s / 2:g} s, although all faults are over",
                promise="liveness",
            )
        if not client.ended:
            world.kill(client.name)


def _check_locks(world: World) -> None:
    for host in world.hosts.values():
        for process in host.running:
            places = find_deadlock(process)
            if places:
                raise Violation(
                    f"the program on {host.name} waits for a lock that will never be released, "
                    f"at {' and at '.join(places)}",
                    promise="deadlock",
                )


async def _final_check(stage: Stage, observer: PromiseChecker) -> None:
    observer.finish()
    limit_s = 60.0 + max((goal.within_s for goal in stage.declared.goals), default=0.0)
    limit_s += sum(3 * SETTLE_S for each in stage.apps if each.app.declared(Workflow))
    limit_s += sum(plugin.finish_s for plugin in stage.all_plugins)
    try:
        async with asyncio.timeout(limit_s):
            await stage.world.wait(OBSERVER)
    except TimeoutError:
        raise Violation(
            f"the app's promises could not be checked within {limit_s:g} s after the last fault",
            promise="liveness",
        ) from None


async def _check_guarantees(stage: Stage) -> BrokenPromise | None:
    """Run the plugins' checks. Raise the first violation, or else return the first inconclusive result."""
    inconclusive = None
    for plugin in stage.all_plugins:
        broken = await plugin.judge()
        if broken is not None and not broken.inconclusive:
            plugin.stage.history.witness = broken.witness
            raise Violation(broken.sentence, promise=broken.promise, witness=broken.text())
        if inconclusive is None:
            inconclusive = broken
    return inconclusive


async def _raise_first_failure(stage: Stage, clients: list[WorkloadClient], observer: PromiseChecker) -> None:
    """Raise the first failure. Coterie's guarantees come first, since the app's invariants rely on them."""
    broken = await _check_guarantees(stage)
    stage.exceptions.sweep()
    raise_failure(stage.exceptions.failed)
    stage.world.check_processes()  # An operation that the simulator refused explains later failures.
    _check_locks(stage.world)
    for client in clients:
        raise_failure(client.failed)
    observer.check()
    if broken is not None:
        raise Inconclusive(f"{broken.promise}: {broken.sentence}")


def _statistics(stage: Stage, clients: list[WorkloadClient], observer: PromiseChecker) -> dict[str, object]:
    histories = [each.history for each in stage.apps]
    operations = (noted for history in histories for noted in (*history.operations, *history.merged))
    of_plugins: dict[str, Any] = {}
    for plugin in stage.all_plugins:
        for name, value in plugin.statistics().items():
            of_plugins[name] = _added(of_plugins[name], value) if name in of_plugins else value
    return {
        "operations": dict(Counter(noted.outcome for noted in operations)),
        "calls": dict(Counter(call.outcome for history in histories for call in history.calls)),
        "runs": {client.name: client.runs for client in clients},
        "worked": [each.workload for each in clients if each.has_worked],
        "refused": {each.workload: each.refusal for each in clients if each.refusal},
        "sometimes": {each.name: int(each.name in observer.occurred) for each in stage.declared.occasions},
        "looks": observer.looks,
        "workflows": dict(observer.workflow_runs),
        **of_plugins,
    }


def _added(one: Any, other: Any) -> object:
    """Add the statistics of two apps, which are numbers, lists, or counts by name."""
    if isinstance(one, dict):
        return dict(Counter(one) + Counter(other))
    return one + other
