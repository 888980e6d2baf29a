"""Runs that change hands: cancelled from outside, upgraded, crowded out, or started by a wrong clock.

All times are virtual. Each scenario raises `AssertionError` or `TimeoutError` if its promise is broken.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from mutation import mutate

from coterie import App, Cancelled, Conflict, Parked, Retry, gather, sleep, step, wait_for
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn
from coterie.work.workflows import Handle, Head, Runner, Status, runner
from coterie.work.workflows.keys import Keys
from coterie.work.workflows.run import Run
from coterie.work.workflows.waits import Waits

DAY_S = 86400.0


class Program:
    """Workflows whose steps write to `effects`, which stands for the world outside the Store."""

    def __init__(self) -> None:
        self.app = App("owners")
        self.effects: list[str] = []
        self.nodes: Counter[str] = Counter()
        self.go = self.app.signal("go", int)
        self.run = self.app.workflow(self.play)

    async def play(self, script: str) -> Any:
        return await getattr(self, script)()

    async def effect(self, what: str) -> None:
        self.effects.append(what)
        self.nodes[socket.gethostname()] += 1
        if what == "fail":
            raise ConnectionError
        if what == "hang":
            try:
                await asyncio.Event().wait()
            finally:
                self.effects.append("interrupted")

    async def undo(self, what: str) -> None:
        self.effects.append(f"undo {what}")

    async def quick(self) -> None:
        await step(self.effect, "mail")

    async def hangs(self) -> None:
        await step(self.effect, "hang", undo=self.undo)

    async def retries(self) -> None:
        await step(self.effect, "fail", undo=self.undo, retry=Retry(attempts=100, longest_s=0.5))

    async def naps(self, seconds: float = 2.0) -> None:
        await sleep(seconds)
        await step(self.effect, "mail", undo=self.undo)

    async def sleeps(self) -> None:
        await self.naps(100.0)

    async def waits(self) -> int:
        return await wait_for(self.go)

    async def waits_in_branches(self) -> int:
        return (await gather(self.sleeps(), gather(self.quick(), self.waits())))[1][1]

    async def waits_first(self) -> None:
        await gather(self.waits(), self.sleeps())

    async def has_a_bug(self) -> None:
        await gather(self.waits(), asyncio.sleep(1))

    async def parent(self) -> Any:
        return await step(self.run, "naps")

    async def patient_parent(self) -> Any:
        return await step(self.run, "sleeps_long")

    async def sleeps_long(self) -> None:
        await self.naps(200.0)

    async def head(self, run: Handle[Any]) -> Head:
        return await self.run.runs().read(run.path)


Client = Callable[[World, Program], Awaitable[None]]
SCENARIOS: dict[str, tuple[Client, int]] = {}


def on_nodes(count: int) -> Callable[[Client], Client]:
    def register(client: Client) -> Client:
        SCENARIOS[client.__name__] = (client, count)
        return client

    return register


MUTANTS = {
    "retries_unchecked": (Run._backs_off, "await self.check_owned()", "pass"),
    "wakes_unchecked": (Waits.sleep, "await run.check_owned()", "pass"),
    "never_ready": (Keys.index, "head.ready", "False"),
    "mailbox_ignored": (Waits.suspend, "name in signals", "False"),
    "parents_stay": (Waits.child, "self._run.node.is_crowded", "False"),
    "no_handover": (Runner._release, "run.head.status is Status.RUNNING", "False"),
}


def scenario(name: str, mutant: str = "") -> Callable[[World], Any]:
    client, count = SCENARIOS[name]

    async def play(world: World) -> None:
        if mutant:
            mutate(*MUTANTS[mutant])
        program, engine = Program(), StandIn(world)
        await engine.start()
        for number in range(count):
            await world.start(f"node-{number}", run_node, engine, program.app)

        async def main() -> None:
            await asyncio.sleep(1)
            async with connected(engine, program.app), asyncio.timeout(300):
                await client(world, program)

        await world.start("client", main)
        await world.wait("client")
        world.check_processes()

    return play


async def cancel(run: Handle[Any]) -> None:
    await run.cancel()
    with suppress(Cancelled):
        await run.result()


@on_nodes(3)
async def cancelling_interrupts_a_step_on_any_node(world: World, program: Program) -> None:
    run = await program.run.start("hangs")
    await asyncio.sleep(1)
    await cancel(run)
    assert program.effects == ["hang", "interrupted", "undo hang"], program.effects


@on_nodes(2)
async def a_replaced_owner_stops_its_step_and_starts_no_other(world: World, program: Program) -> None:
    for script in ("hangs", "retries", "naps"):
        run = await program.run.start(script)
        await asyncio.sleep(1)
        owner = (await program.head(run)).node
        world.pause(owner)
        await asyncio.sleep(10)
        await cancel(run)
        program.effects.clear()
        world.resume(owner)
        await asyncio.sleep(15)
        assert program.effects == (["interrupted"] if script == "hangs" else []), (script, program.effects)


@on_nodes(1)
async def a_step_that_cannot_have_started_is_not_undone(world: World, program: Program) -> None:
    runs = [await program.run.start("hangs", after_s=DAY_S), await program.run.start("sleeps")]
    await asyncio.sleep(1)
    for run in runs:
        await cancel(run)
    assert program.effects == [], program.effects


@on_nodes(1)
async def a_caller_whose_clock_is_a_day_ahead_delays_nothing(world: World, program: Program) -> None:
    world.clock("client", offset_s=DAY_S)
    signalled, cancelled = await program.run.start("waits"), await program.run.start("waits")
    await asyncio.sleep(1)
    await signalled.signal(program.go, 7)
    assert await signalled.result() == 7
    await cancel(cancelled)


@on_nodes(1)
async def a_gather_that_only_waits_leaves_memory(world: World, program: Program) -> None:
    run = await program.run.start("waits_in_branches")
    await asyncio.sleep(5)
    head = await program.head(run)
    assert (head.status, head.signals) == (Status.DUE, ("go",)), head
    await run.signal(program.go, 7)
    await asyncio.sleep(5)
    head = await program.head(run)
    assert (head.status, head.signals, program.effects) == (Status.DUE, (), ["mail"]), head
    assert await run.result() == 7
    assert program.effects == ["mail", "mail"], program.effects


@on_nodes(1)
async def a_gather_misses_no_signal_while_it_leaves_memory(world: World, program: Program) -> None:
    async def tell(number: int) -> None:
        run = await program.run.start("waits_first")
        await asyncio.sleep(number / 10)
        await run.signal(program.go, number)
        await asyncio.sleep(10)
        assert not (await program.head(run)).signals

    await asyncio.gather(*map(tell, range(30)))


@on_nodes(1)
async def a_waiting_branch_does_not_hide_a_bug_in_another(world: World, program: Program) -> None:
    with suppress(Parked):
        await program.run("has_a_bug")
        raise AssertionError("the run was not parked")


@on_nodes(1)
async def parents_that_fill_a_node_make_room_for_their_children(world: World, program: Program) -> None:
    runner._MAX_RUNS = 5
    await asyncio.gather(*(program.run("parent") for _ in range(12)))
    assert program.effects == ["mail"] * 12, program.effects


@on_nodes(1)
async def deployments_do_not_park_a_run_that_waits_for_its_child(world: World, program: Program) -> None:
    run = await program.run.start("patient_parent")
    for _ in range(12):
        await asyncio.sleep(6)
        world.signal("node-0")
        await world.wait("node-0")
        world.restart("node-0")
    await run.result()


@on_nodes(16)
async def sixteen_nodes_share_a_burst_without_racing_for_each_run(world: World, program: Program) -> None:
    commit, conflicts = Runner._claim, []

    async def counted(*arguments: Any) -> Any:
        try:
            return await commit(*arguments)
        except Conflict as error:
            conflicts.append(error)
            raise

    Runner._claim = counted  # type: ignore[assignment,method-assign]
    await asyncio.gather(*(program.run.start("quick", after_s=6) for _ in range(400)))
    await asyncio.sleep(8)
    assert len(program.effects) == 400
    assert len(conflicts) < 4 * 400, (len(conflicts), program.nodes)
    assert max(program.nodes.values()) < 200, program.nodes
