"""One universe of an app: its nodes, its clients and a storm of faults; then every promise is checked.

    for result in explore_pinned(Target(f"{__name__}:scenario", (Trial(app="shop:app"),)), requests): ...

The hosts are `engine`, `node-1`, `node-2`, ..., one for each client of a workload, named after it, and
`observer`, which looks at what the app declares with `always` and `eventually`.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from importlib import import_module
from typing import Any

from coterie._core.node import App
from coterie._core.tasks.workflow import Workflow

from ...declarations import SimulationDeclarations
from ..database import fake_redis
from ..database.host import HOST
from ..database.setup import make_template, own_database
from ..host import django_project
from ..host.deadlocks import blocked_for_good
from ..host.install import installed
from ..host.patched_sets import compile_ahead
from ..nodes import load_app, run_node
from ..universes.universe import Inconclusive, Scenario, Violation
from ..world import CLASSES, Members, World
from .aim import AIMED
from .broken import Broken
from .clients import WorkloadClient
from .coverage import parts_of
from .exceptions import raise_failure
from .jumps import Jumps
from .observer import OBSERVER, PromiseChecker
from .outside import outside_systems, start_outside
from .record import write_down
from .runs import SETTLE_S
from .stage import Stage, plugins_for
from .swarm import faults_of, with_length
from .target import find_app
from .trial import Trial
from .upgrade import begin_with_old, upgrade

__all__ = ["NETWORK_FAULTS", "scenario"]

NETWORK_FAULTS = ("partition", "latency", "loss", "bandwidth", "fragment", "reset")
"""The classes of faults that hit clients too. Clients are killed only at SQL commits: see `Aim.can_kill`."""


def scenario(trial: Trial) -> Scenario:
    """Return the scenario for an app; raise `InvalidConfiguration` if it has no workload."""
    app = _import_program(trial)
    declared, plugins = app.state(SimulationDeclarations), plugins_for(trial, app)
    parts = [*parts_of(app), *(part for plugin in plugins for part in plugin.parts(app))]
    template = make_template(trial, app)
    if declared.stand_ins:
        import_module("aiohttp.web")  # Once, and not in each universe.

    async def universe(world: World) -> dict[str, Any]:
        stage = Stage(world, with_length(trial, app, world.tape), app, plugins)
        jumps = Jumps(stage)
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
                more = (noted for plugin in stage.plugins for noted in plugin.operations())
                write_down(world, stage.notebook, more)

    return universe


def _import_program(trial: Trial) -> App:
    """Import what all universes inherit, and return the app."""
    with installed():  # A function that a shared module keeps, as in `default=time.time`, must be simulated.
        app = find_app(trial.app)
        app.presence.load()
        if django_project.is_set_up():
            django_project.prepare()
        else:
            compile_ahead()
        fake_redis.import_ahead()
    return app


async def _run(stage: Stage, jumps: Jumps) -> dict[str, Any]:
    world, trial = stage.world, stage.trial
    members = world.members = Members(world, trial.nodes, _node, stage)
    clients = [
        WorkloadClient(stage, index, number)
        for index, declared in enumerate(stage.declared.workloads)
        for number in range(declared.clients)
    ]
    stage.aim.clients.update(client.name for client in clients)
    observer = PromiseChecker(stage)
    begin_with_old(stage, [client.name for client in clients])
    await stage.engine.start()
    outside = [*await start_outside(stage), *({HOST} & world.hosts.keys())]
    await members.start()
    for client in clients:
        await world.start(client.name, client.main)
    await world.start(OBSERVER, observer.main)
    hosts = [*members.first, stage.engine.name]
    for plugin in stage.plugins:
        hosts += await plugin.start(members.first)
    async with _faults(stage, hosts, [*(client.name for client in clients), *outside]):
        upgrading = asyncio.create_task(upgrade(stage)) if trial.old else None
        for second in range(math.ceil(trial.duration_s)):
            if (
                _has_failed(stage, clients, observer)
                or world.tape.stream(f"second/{second}").fraction() is None
            ):
                break
            await asyncio.sleep(min(1.0, trial.duration_s - second))
        if upgrading is not None:
            if _has_failed(stage, clients, observer):
                upgrading.cancel()
            else:
                await upgrading
    for name in members.first:
        world.revive(name)
    await _pass_time(stage, jumps, clients, observer)
    if not _has_failed(stage, clients, observer):
        await _settle(stage, clients)
    if not _has_failed(stage, clients, observer):
        for plugin in stage.plugins:
            await plugin.settle()
        await _final_look(stage, observer)
    await _judge(stage, clients, observer)
    return _statistics(stage, clients, observer)


async def _node(stage: Stage) -> None:
    stage.exceptions.learn(load_app(stage.engine, stage.trial.app))  # It may be the old version.
    served = "".join(plugin.edge_maps() for plugin in stage.plugins)
    await run_node(stage.engine, stage.trial.app, watch=stage.watch(socket.gethostname()), edge_maps=served)


@asynccontextmanager
async def _faults(stage: Stage, hosts: list[str], clients: list[str]) -> AsyncGenerator[None, None]:
    """Inject faults into the cluster, and those of the network into the clients as well."""
    world, trial = stage.world, stage.trial
    faults, intensity = faults_of(trial, world.tape)
    on = tuple(name for name in faults if name in CLASSES)
    near = tuple(name for name in on if name in NETWORK_FAULTS)
    async with AsyncExitStack() as stack:
        if on:
            most = max(1, round(intensity * trial.duration_s / 5))
            storm = world.storm(trial.duration_s, classes=on, hosts=hosts, most=most, use_swarm=False)
            await stack.enter_async_context(storm)
        if near:
            most = max(1, round(intensity * trial.duration_s / 20))
            everybody = [*hosts, *clients]
            storm = world.storm(trial.duration_s, classes=near, hosts=everybody, most=most, use_swarm=False)
            await stack.enter_async_context(storm)
        if AIMED in faults:
            await stack.enter_async_context(stage.aim.active())
        yield


def _has_failed(stage: Stage, clients: list[WorkloadClient], observer: PromiseChecker) -> bool:
    return any((stage.exceptions.failed, observer.failed, *(client.failed for client in clients)))


async def _pass_time(
    stage: Stage, jumps: Jumps, clients: list[WorkloadClient], observer: PromiseChecker
) -> None:
    if jumps.most():
        if any(plugin.judges_before_jumps for plugin in stage.plugins):
            await _judge_blocks(stage)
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
        # One that still gets answers has much to do, or never ends. One that gets none is stuck.
        if not client.ended and not stage.notebook.got_answer(client.name, halfway_ns):
            await _judge_blocks(stage)
            raise Violation(
                f"the client {client.name} is stuck: it has got no answer "
                f"in the last {stage.trial.settle_s / 2:g} s, although all faults are over",
                promise="liveness",
            )
        if not client.ended:
            world.kill(client.name)


def _check_locks(world: World) -> None:
    for host in world.hosts.values():
        for process in host.running:
            if places := blocked_for_good(process):
                raise Violation(
                    f"the program on {host.name} waits for a lock that nobody will release, "
                    f"at {' and at '.join(places)}",
                    promise="deadlock",
                )


async def _final_look(stage: Stage, observer: PromiseChecker) -> None:
    observer.finish()
    limit_s = 60.0 + max((goal.within_s for goal in stage.declared.goals), default=0.0)
    if stage.app.declared(Workflow):
        limit_s += 3 * SETTLE_S
    limit_s += sum(plugin.finish_s for plugin in stage.plugins)
    try:
        async with asyncio.timeout(limit_s):
            await stage.world.wait(OBSERVER)
    except TimeoutError:
        raise Violation(
            f"what the app promises could not be looked at within {limit_s:g} s after the last fault",
            promise="liveness",
        ) from None


async def _judge_blocks(stage: Stage) -> Broken | None:
    """Raise the first broken promise of a block; return one that could not be judged."""
    unsure = None
    for plugin in stage.plugins:
        broken = await plugin.judge()
        if broken is not None and not broken.inconclusive:
            stage.notebook.witness = broken.witness
            raise Violation(broken.sentence, promise=broken.promise, witness=broken.text())
        unsure = unsure or broken
    return unsure


async def _judge(stage: Stage, clients: list[WorkloadClient], observer: PromiseChecker) -> None:
    """Raise the first broken promise. Those of the blocks come first: the app's depend on them."""
    broken = await _judge_blocks(stage)
    stage.exceptions.sweep()
    raise_failure(stage.exceptions.failed)
    stage.world.check_processes()  # What was refused explains the promises that are broken after it.
    _check_locks(stage.world)
    for client in clients:
        raise_failure(client.failed)
    observer.check()
    if broken is not None:
        raise Inconclusive(f"{broken.promise}: {broken.sentence}")


def _statistics(stage: Stage, clients: list[WorkloadClient], observer: PromiseChecker) -> dict[str, Any]:
    book = stage.notebook
    return {
        "operations": dict(Counter(noted.outcome for noted in (*book.operations, *book.merged))),
        "calls": dict(Counter(call.outcome for call in book.calls)),
        "runs": {client.name: client.runs for client in clients},
        "worked": [each.workload for each in clients if each.has_worked],
        "refused": {each.workload: each.refusal for each in clients if each.refusal},
        "sometimes": {each.name: int(each.name in observer.occurred) for each in stage.declared.occasions},
        "looks": observer.looks,
        "workflows": dict(observer.workflow_runs),
        **{name: value for plugin in stage.plugins for name, value in plugin.statistics().items()},
    }
