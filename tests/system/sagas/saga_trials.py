"""Runs workflows under their faults, with an operator who follows the first advice, and judges them.

PYTHONPATH=tests python tests/system/sagas/saga_trials.py FIRST_SEED COUNT
"""

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import batched

from saga_programs import Part, draw, simpler
from saga_shop import SIGNALS, WORKFLOWS, Order, bank, bookings, names_in, orders, shop
from virtual import simulate

from coterie._ops.admin.run_details import show_run
from coterie.errors import Conflict
from coterie.testing import Cluster

TOGETHER = 20
"""How many workflows share a cluster, and the crashes of its node."""
MAX_ACTIONS = 6
MAX_TICKS = 3000


class Trial:
    """One cluster. Its node does not die while an operator is talking to it."""

    def __init__(self, cluster: Cluster, tick_s: float) -> None:
        self.cluster, self.tick_s = cluster, tick_s
        self.lock, self.crash = asyncio.Lock(), asyncio.Event()
        self.seen: Counter[str] = Counter()

    async def run(self, programs: Sequence[Part]) -> list[str]:
        """Return the first rule that each workflow has broken, or an empty string."""
        async with self.cluster, asyncio.TaskGroup() as group:
            crashing = group.create_task(self.keep_crashing())
            verdicts = await asyncio.gather(*(self.judge(str(n), each) for n, each in enumerate(programs)))
            async with self.lock:
                crashing.cancel()
        return verdicts

    async def keep_crashing(self) -> None:
        while await self.crash.wait():
            async with self.lock:
                await self.cluster.kill(0)
                self.crash.clear()
                await self.cluster.add()

    async def judge(self, id_: str, program: Part) -> str:
        order = orders[id_] = Order(program, self.tick_s, self.crash.set)
        async with self.lock:
            run = await WORKFLOWS[program.parks].options(id=id_).start(id_, "")
            await send_signals(program, run)
        cancelling = asyncio.create_task(self.cancel(order, run))
        actions: list[str] = []
        try:
            status = await self.operate(order, run, actions)
        except (AssertionError, Conflict) as error:
            return f"rule 5: after {actions}, {error}"
        finally:
            cancelling.cancel()
        async with self.lock:
            relied = await run.result() if status == "done" else []
            for key, (name, state) in (await bookings(id_, names_in(program))).items():
                order.acted[key] = name
                if state == "undone":
                    order.undone.add(key)
                if state == "acted again":
                    order.acted_again.add(name)
        self.seen.update([status, *actions])
        broken = next(violations(order, status, relied, actions), "")
        return broken and f"{broken}. The run is {status}, after {actions}"

    async def cancel(self, order: Order, run) -> None:
        await order.cancel.wait()
        async with self.lock:
            with suppress(Conflict):  # It is past its pivot.
                await run.cancel()

    async def operate(self, order: Order, run, actions: list[str]) -> str:
        """Fix the faults once the run has stopped, and follow the advice. Return how the run has ended."""
        while True:
            status = await self.settled(run)
            if status == "done":
                return status
            order.is_fixed = True
            async with self.lock:
                page = await show_run(self.cluster.nodes[0].runtime, run.path)
                if page.status != status:  # It was cancelled meanwhile.
                    continue
                for child in (step for step in page.steps if step.child_status in {"failed", "cancelled"}):
                    other = await show_run(self.cluster.nodes[0].runtime, child.child)
                    assert (other.choices, other.see_run) == ([], run.path), "a child continues alone: rule 3"
                while page.see_run:
                    page = await show_run(self.cluster.nodes[0].runtime, page.see_run)
                action = page.choices[0] if page.choices else None
                if status != "parked" and (action is None or action.action != "retry" or actions):
                    return status
                assert action is not None, f"nothing is offered: {page.story}"
                actions.append(f"{action.action} {action.option}".strip())
                assert len(actions) <= MAX_ACTIONS, f"the run {page.story}"
                assert action.action in {"retry", "cancel"}, f"the run {page.story}"
                handle = WORKFLOWS[page.task == "patient"].handle(page.run.partition("/")[2])
                await getattr(handle, action.action)(**{action.option: True} if action.option else {})
                await send_signals(order.program, run)

    async def settled(self, run) -> str:
        ticks = 1.0
        while ticks < MAX_TICKS:
            await asyncio.sleep(ticks / 2 * self.tick_s)
            ticks *= 1.5
            async with self.lock:
                status = (await run.status()).status
            if status in {"done", "failed", "cancelled", "parked"}:
                return str(status)
        raise AssertionError(f"the run is still {status}")


async def send_signals(program: Part, run) -> None:
    """Send the signals that a run has not been sent yet, with alternating names."""
    with suppress(Conflict):  # It has ended.
        for number in range(sum(part.kind == "signal" for part in program.parts)):
            await run.signal(SIGNALS[(number + len(program.parts)) % 2], number, id=str(number))


def violations(order: Order, status: str, relied: list[str], actions: list[str]) -> Iterator[str]:
    """Compare what a run says with the ledger."""
    live = {key: name for key, name in order.acted.items() if key not in order.undone}
    signals = [each for each in relied if each.startswith("signal ")]
    if signals != [f"signal {number}" for number in range(len(signals))]:
        yield f"rule 6: the run has received {signals}"
    for key in {each for each in relied if " " not in each} - live.keys():
        yield f"rule 1: the run relies on the step {order.acted.get(key)}, which was undone"
    for name in order.acted_again:
        yield f"rule 5: the step {name} has acted with a key that was undone"
    for name, count in Counter(live.values()).items():
        if count > 1 and "retry restart" not in actions:
            yield f"rule 5: the step {name} has acted {count} times"
    for path in order.program.walk():
        name = path[-1].name
        is_left = any(each == name and key not in relied for key, each in live.items())
        is_excused = status == "done" and (name in order.caught or "retry restart" in actions)
        if is_left and must_be_undone(order, path, relied) and not is_excused:
            yield f"rule 1 or 2: the step {name} was not undone"
        if path[-1].pivot and name in {*order.acted.values(), *order.finished} and status != "done":
            yield f"rule 4: the pivot {name} has acted"


def must_be_undone(order: Order, path: tuple[Part, ...], relied: list[str]) -> bool:
    """Return whether a step or a child around it has an undo. Only its own undoes a finished child."""
    for part in path:
        if f"child {part.name}" in relied:
            continue
        if part.undo:
            return True
        if part.name in order.finished:
            return False
    return False


def simulated(programs: Sequence[Part], seen: Counter[str] | None = None) -> list[str]:
    """Judge workflows in virtual time. `seen` counts how they have ended, and what the operator has done."""

    async def scenario() -> list[str]:
        trial = Trial(Cluster(shop, bank, nodes=1, lease_s=30), tick_s=0.25)
        trial.seen = Counter() if seen is None else seen
        return await trial.run(programs)

    return simulate(scenario)


def shrunk(program: Part) -> Part:
    """Simplify a workflow for as long as it still breaks a rule when it runs alone."""
    smaller = next((each for each in simpler(program) if any(simulated([each]))), None)
    return program if smaller is None else shrunk(smaller)


def failures(seeds: range, seen: Counter[str]) -> Iterator[str]:
    """Describe the workflows of these seeds that break a rule, each as small as possible."""
    for batch in batched(seeds, TOGETHER, strict=False):
        for seed, verdict in zip(batch, simulated([*map(draw, batch)], seen), strict=True):
            if verdict:
                small = shrunk(draw(seed))
                [alone] = simulated([small])
                yield f"seed {seed}, in the batch from {batch[0]}: {alone or verdict}\n{small}"


if __name__ == "__main__":
    logging.disable()
    first, count = map(int, sys.argv[1:])
    seen: Counter[str] = Counter()
    broken = sum(not print(each, flush=True) for each in failures(range(first, first + count), seen))
    print(f"{broken} of {count} workflows break a rule: {dict(seen)}")
    sys.exit(broken > 0)
