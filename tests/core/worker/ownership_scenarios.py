"""Runs that change hands: cancelled from outside, upgraded, crowded out, or started by a wrong clock.

All times are virtual. Each scenario raises `AssertionError` or `TimeoutError` if its promise is broken.
"""

import asyncio
import signal
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace
from operating import operating
from safeguards import switch_off
from safeguards.wrapping import await_nothing
from stores import WrappedStore

from coterie import App, Handle, Retry, gather, receive, sleep, step
from coterie._core.kernel.runtime import Ports
from coterie._core.ports.store import Commit, Page
from coterie._ops.admin.run_details import RunDetail, show_run
from coterie.errors import Cancelled, Conflict, Parked
from coterie.testing.simulation import World
from coterie.testing.simulation.nodes import HostWatcher, run_node
from coterie.testing.simulation.standin import StandIn

DAY_S = 86400.0


class Program:
    """Workflows whose steps write to `effects`, which stands for the world outside the Store."""

    def __init__(self, engine: StandIn) -> None:
        self.engine = engine
        self.app = App("owners")
        self.effects: list[str] = []
        self.nodes: Counter[str] = Counter()
        self.conflicts = 0
        """How many commits of the nodes the Store has refused."""
        self.scans: list[tuple[str, str]] = []
        """The node and the prefix of each scan."""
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
        await step(self.effect, "mail", key="only")

    def render(self) -> None:
        time.sleep(2)
        self.effects.append("page")
        self.nodes[socket.gethostname()] += 1

    async def slow(self) -> None:
        await step(self.render, key="only")

    async def hangs(self) -> None:
        await step(self.effect, "hang", undo=self.undo, key="only", interruptible=True)

    async def retries(self) -> None:
        await step(
            self.effect,
            "fail",
            undo=self.undo,
            retry=Retry(attempts=100, longest_s=0.5),
            key="only",
            interruptible=True,
        )

    async def naps(self, seconds: float = 2.0) -> None:
        await sleep(seconds)
        await step(self.effect, "mail", undo=self.undo, key="only")

    async def sleeps(self) -> None:
        await self.naps(100.0)

    async def waits(self) -> int:
        return await receive(self.go)

    async def waits_in_branches(self) -> int:
        return (await gather(self.sleeps(), gather(self.quick(), self.waits())))[1][1]

    async def waits_first(self) -> None:
        await gather(self.waits(), self.sleeps())

    async def has_a_bug(self) -> None:
        await gather(self.waits(), self.play("misspelt"))

    async def parent(self) -> Any:
        return await step(self.run, "naps")

    async def patient_parent(self) -> Any:
        return await step(self.run, "sleeps_long")

    async def sleeps_long(self) -> None:
        await self.naps(250.0)

    def counting_conflicts(self, ports: Ports) -> Ports:
        program = self

        class Counting(WrappedStore):
            async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
                program.scans.append((socket.gethostname(), prefix))
                return await self.inner.scan(prefix, after=after, limit=limit)

            async def commit(self, commit: Commit) -> int:
                try:
                    return await self.inner.commit(commit)
                except Conflict:
                    program.conflicts += 1
                    raise

        return replace(ports, store=Counting(ports.store))


Show = Callable[[Handle[Any]], Awaitable[RunDetail]]
Client = Callable[[World, Program, Show], Awaitable[None]]
SCENARIOS: dict[str, tuple[Client, int]] = {}


def on_nodes(count: int) -> Callable[[Client], Client]:
    def register(client: Client) -> Client:
        SCENARIOS[client.__name__] = (client, count)
        return client

    return register


def scenario(name: str, *switched_off: str) -> Callable[[World], Any]:
    client, count = SCENARIOS[name]

    async def play(world: World) -> None:
        for safeguard in switched_off:
            switch_off(safeguard)
        program = Program(engine := StandIn(world))
        await engine.start()
        for number in range(count):
            node = partial(run_node, watch=HostWatcher(ports=program.counting_conflicts))
            await world.start(f"node-{number}", node, engine, program.app)

        async def main() -> None:
            await asyncio.sleep(1)
            async with operating(engine, program.app) as operator, asyncio.timeout(300):
                await client(world, program, lambda run: show_run(operator.runtime, run.path))

        await world.start("client", main)
        await world.wait("client")
        world.check_processes()

    return play


async def cancel(run: Handle[Any]) -> None:
    await run.cancel()
    with suppress(Cancelled):
        await run.result()


@on_nodes(3)
async def cancelling_interrupts_a_step_on_any_node(world: World, program: Program, show: Show) -> None:
    run = await program.run.start("hangs")
    await asyncio.sleep(1)
    await cancel(run)
    assert program.effects == ["hang", "interrupted", "undo hang"], program.effects


async def replace_the_owner(world: World, program: Program, show: Show, script: str) -> list[str]:
    """Cancel a run while its node stands still, and return what that node does when it continues."""
    run = await program.run.start(script)
    await asyncio.sleep(1)
    owner = (await show(run)).node
    world.pause(owner)
    await asyncio.sleep(10)
    await cancel(run)
    program.effects.clear()
    world.resume(owner)
    await asyncio.sleep(15)
    return program.effects


@on_nodes(2)
async def a_replaced_owner_stops_its_step(world: World, program: Program, show: Show) -> None:
    assert await replace_the_owner(world, program, show, "hangs") == ["interrupted"]


@on_nodes(2)
async def a_replaced_owner_does_not_retry(world: World, program: Program, show: Show) -> None:
    assert await replace_the_owner(world, program, show, "retries") == []


@on_nodes(2)
async def a_replaced_owner_starts_no_other_step(world: World, program: Program, show: Show) -> None:
    # The interruption of a lost run may come too late, so the fence must do it alone.
    pytest.MonkeyPatch().setattr("coterie._core.worker.rescuer.Rescuer.refresh", await_nothing)
    assert await replace_the_owner(world, program, show, "naps") == []


@on_nodes(1)
async def a_step_that_cannot_have_started_is_not_undone(world: World, program: Program, show: Show) -> None:
    runs = [await program.run.options(after_s=DAY_S).start("hangs"), await program.run.start("sleeps")]
    await asyncio.sleep(1)
    for run in runs:
        await cancel(run)
    assert program.effects == [], program.effects


@on_nodes(1)
async def a_caller_whose_clock_is_a_day_ahead_delays_nothing(
    world: World, program: Program, show: Show
) -> None:
    world.clock("client", offset_s=DAY_S)
    async with operating(program.engine, program.app):  # Only a connection that starts runs asks the time.
        signalled, cancelled = await program.run.start("waits"), await program.run.start("waits")
    await asyncio.sleep(1)
    await signalled.signal(program.go, 7)
    assert await signalled.result() == 7
    await cancel(cancelled)


@on_nodes(1)
async def a_gather_that_only_waits_leaves_memory(world: World, program: Program, show: Show) -> None:
    run = await program.run.start("waits_in_branches")
    await asyncio.sleep(5)
    shown = await show(run)
    assert (shown.status, shown.signals) == ("waiting", ("go",)), shown
    await run.signal(program.go, 7)
    await asyncio.sleep(5)
    shown = await show(run)
    assert (shown.status, shown.signals, program.effects) == ("waiting", (), ["mail"]), shown
    assert await run.result() == 7
    assert program.effects == ["mail", "mail"], program.effects


@on_nodes(1)
async def a_gather_misses_no_signal_while_it_leaves_memory(
    world: World, program: Program, show: Show
) -> None:
    async def tell(number: int) -> None:
        run = await program.run.start("waits_first")
        await asyncio.sleep(number / 10)
        await run.signal(program.go, number)
        await asyncio.sleep(10)
        assert not (await show(run)).signals

    await asyncio.gather(*map(tell, range(30)))


@on_nodes(1)
async def a_waiting_branch_does_not_hide_a_bug_in_another(world: World, program: Program, show: Show) -> None:
    with suppress(Parked):
        await program.run("has_a_bug")
        raise AssertionError("the run was not parked")


@on_nodes(1)
async def parents_that_fill_a_node_make_room_for_their_children(
    world: World, program: Program, show: Show
) -> None:
    pytest.MonkeyPatch().setattr("coterie._core.worker.capacity.MAX_RUNS", 5)
    await asyncio.gather(*(program.run("parent") for _ in range(12)))
    assert program.effects == ["mail"] * 12, program.effects


@on_nodes(1)
async def deployments_do_not_park_a_run_that_waits_for_its_child(
    world: World, program: Program, show: Show
) -> None:
    run = await program.run.start("patient_parent")
    for _ in range(43):  # The start of the child counts as progress once.
        await asyncio.sleep(4)
        world.signal("node-0")
        await world.wait("node-0")
        world.restart("node-0")
    await run.result()


@on_nodes(16)
async def sixteen_nodes_share_a_burst_without_racing_for_each_run(
    world: World, program: Program, show: Show
) -> None:
    await asyncio.gather(*(program.run.options(after_s=6).start("slow") for _ in range(400)))
    await asyncio.sleep(6 + 3 * 2)  # Three rounds of steps. One node alone would need 17.
    assert len(program.effects) == 400
    assert program.conflicts < 4 * 400, (program.conflicts, program.nodes)
    assert max(program.nodes.values()) <= 2 * 400 / 16, program.nodes


@on_nodes(10)
async def only_three_nodes_react_to_a_departure(world: World, program: Program, show: Show) -> None:
    await asyncio.sleep(5)
    program.scans.clear()
    world.signal("node-4")
    await world.wait("node-4")
    await asyncio.sleep(2)
    readers = {node for node, prefix in program.scans if prefix.partition("/runs/own/")[2]}
    assert len(readers - {"node-4"}) == 3, readers


@on_nodes(8)
async def the_last_node_rescues_the_runs_of_all_others(world: World, program: Program, show: Show) -> None:
    runs = [await program.run.start("naps") for _ in range(30)]
    for number in range(7):
        world.signal(f"node-{number}", signal.SIGKILL)
    for run in runs:
        await run.result()
    assert program.effects == ["mail"] * 30, program.effects
