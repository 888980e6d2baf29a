"""Runs workflows under their faults, with an operator who follows the first advice, and judges them.

PYTHONPATH=tests python tests/system/sagas/saga_trials.py FIRST_SEED COUNT
"""

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import batched
from threading import current_thread
from unittest.mock import patch

from saga_oracle import add_bookings, has_undone_pivot, violations
from saga_programs import Part, draw, simpler
from saga_shop import ASK, SIGNALS, THANKS, WORKFLOWS, Order, bank, orders, shop
from virtual import simulate

from coterie import Queue
from coterie._core.effects import RetryPolicy
from coterie._core.runs.client import Runs
from coterie._core.worker import retries
from coterie._ops.admin.run_details import show_run
from coterie.errors import Conflict, NotRunning, Parked, Unavailable
from coterie.testing import Cluster

TOGETHER = 20
"""How many workflows share a cluster, and the crashes of its node."""
MAX_ACTIONS = 6
MAX_TICKS = 3000
LEASE_S = 30
UNDO_POLICY = RetryPolicy(attempts=2, longest_s=0.01)
"""The real one takes an hour to give up."""
PATIENT_UNDO_POLICY = RetryPolicy(attempts=2, base_s=50, longest_s=50)
"""With this backoff, a run leaves its node. Every other batch has it."""


class Trial:
    """One cluster. Its node does not die while an operator is talking to it."""

    def __init__(self, cluster: Cluster, tick_s: float, queue: Queue | None = None) -> None:
        self.options = lambda id_: {} if queue is None else {"queue": queue, "key": id_}
        self.cluster, self.tick_s = cluster, tick_s
        self.lock, self.crash = asyncio.Lock(), asyncio.Event()
        self.kills = 0
        self.seen: Counter[str] = Counter()
        self.undo_policy = UNDO_POLICY
        self.senders: dict[str, asyncio.Task] = {}
        """By run, the client that has sent it an update."""

    async def run(self, programs: Sequence[Part]) -> list[str]:
        """Return the first rule that each workflow has broken, or an empty string."""
        with patch.object(retries, "_UNDO_POLICY", self.undo_policy):
            async with self.cluster, asyncio.TaskGroup() as group:
                crashing = group.create_task(self.keep_crashing())
                judging = (self.judge(str(number), each) for number, each in enumerate(programs))
                verdicts = await asyncio.gather(*judging)
                async with self.lock:
                    crashing.cancel()
        return verdicts

    async def keep_crashing(self) -> None:
        while await self.crash.wait():
            async with self.lock:
                await self.cluster.kill(0)
                self.kills += 1
                self.crash.clear()
                for order in orders.values():
                    order.is_fixed |= order.is_fixed_on_restart
                await self.cluster.add()

    async def judge(self, id_: str, program: Part) -> str:
        cancel = asyncio.Event()
        order = orders[id_] = Order(program, self.tick_s, setter(self.crash), setter(cancel))
        async with self.lock:
            run = await WORKFLOWS[program.parks].options(id=id_, **self.options(id_)).start(id_, "")
            await self.send_messages(program, run)
        cancelling = asyncio.create_task(self.cancel(cancel, run))
        actions: list[str] = []
        try:
            status = await self.operate(order, run, actions)
            await self.check_sender(run)
        except (AssertionError, Conflict) as error:
            rule = error if str(error).startswith("rule ") else f"rule 5: {error}"
            return f"{rule}, after {actions}"
        finally:
            cancelling.cancel()
            self.dismiss_sender(run)
        async with self.lock:
            relied = await run.result() if status == "done" else []
            await add_bookings(id_)
        self.seen.update([status, *actions])
        broken = next(violations(order, status, relied, actions), "")
        return broken and f"{broken}. The run is {status}, after {actions}"

    async def cancel(self, wanted: asyncio.Event, run) -> None:
        await wanted.wait()
        async with self.lock:
            with suppress(Conflict):  # It is past its pivot.
                await run.cancel()

    async def send_messages(self, program: Part, run) -> None:
        """Send the signals and the update that a run has not been sent yet."""
        await send_signals(program, run)
        if any(part.kind == "update" for part in program.parts):
            self.dismiss_sender(run)
            self.senders[run.id] = asyncio.create_task(self.ask(run))

    async def ask(self, run) -> None:
        """Send the update until it gets an answer or a final error, and then say thanks."""
        while True:
            try:
                async with asyncio.timeout(40 * self.tick_s):
                    assert (await run.update(ASK, None, id="ask"))["number"] == 1, "rule 6: a wrong answer"
                break
            except Conflict:
                break
            except Parked, TimeoutError, NotRunning, Unavailable:
                await asyncio.sleep(4 * self.tick_s)
        async with self.lock:
            with suppress(Conflict):  # It has ended.
                await run.signal(THANKS, None, id="thanks")

    async def check_sender(self, run) -> None:
        if sender := self.senders.get(run.id):
            await asyncio.wait([sender], timeout=200 * self.tick_s)
            assert sender.done(), "rule 6: the update has neither an answer nor an error"
            sender.result()

    def dismiss_sender(self, run) -> None:
        if sender := self.senders.pop(run.id, None):
            sender.cancel()

    async def operate(self, order: Order, run, actions: list[str]) -> str:
        """Fix the faults once the run has stopped, and follow the advice. Return how the run has ended."""
        while True:
            status = await self.settled(run)
            if status == "done":
                return status
            is_first_stop, order.is_fixed = not order.is_fixed, True
            async with self.lock:
                page = await show_run(self.cluster.nodes[0].runtime, run.path)
                if page.status != status:  # It was cancelled meanwhile.
                    continue
                await self.check_children(run, page)
                if is_first_stop:
                    await self.check_pivot(order, run, page)
                while page.see_run:
                    page = await show_run(self.cluster.nodes[0].runtime, page.see_run)
                action = page.choices[0] if page.choices else None
                if status != "parked" and (action is None or action.action != "retry" or actions):
                    return status
                await follow_advice(page, actions)
                await self.send_messages(order.program, run)

    async def check_children(self, run, page) -> None:
        """Check that a child that has ended without success points to its parent."""
        for child in (step for step in page.steps if step.child_status in {"failed", "cancelled"}):
            other = await show_run(self.cluster.nodes[0].runtime, child.child)
            assert (other.choices, other.see_run) == ([], run.path), "rule 3: a child continues alone"

    async def check_pivot(self, order: Order, run, page) -> None:
        """Check that a run is not parked behind a child that has undone itself."""
        children = [step.child_status for step in page.steps if step.child]
        if children[-1:] == ["failed"] and page.status == "parked":
            await add_bookings(run.id)
            if (await self.cluster.nodes[0].runtime.bindings[Runs].read(run.path)).progress.pivot:
                assert not has_undone_pivot(order), "rule 4: a pivot that has undone itself binds the run"

    async def settled(self, run) -> str:
        """Wait until a run stops. Each kill delays it by a lease, however short the ticks are."""
        ticks = 1.0
        while ticks < max(MAX_TICKS, (self.kills + 1) * LEASE_S / self.tick_s):
            await asyncio.sleep(ticks / 2 * self.tick_s)
            ticks *= 1.5
            async with self.lock:
                status = (await run.status()).status
            if status in {"done", "failed", "cancelled", "parked"}:
                return str(status)
        if orders[run.id].begins_at:
            await self.check_sender(run)
        raise AssertionError(f"the run is still {status}")


async def follow_advice(page, actions: list[str]) -> None:
    """Take the first action that a page offers, and add it to `actions`."""
    assert page.choices, f"nothing is offered: {page.story}"
    action = page.choices[0]
    actions.append(f"{action.action} {action.option}".strip())
    assert len(actions) <= MAX_ACTIONS, f"the run {page.story}"
    assert action.action in {"retry", "cancel"}, f"the run {page.story}"
    assert action.option in {"", "restart", "interrupt"}, (
        f"the fix has changed a step, and the run {page.story}"
    )
    handle = WORKFLOWS[page.task == "patient"].handle(page.run.partition("/")[2])
    await getattr(handle, action.action)(**{action.option: True} if action.option else {})


def setter(event: asyncio.Event) -> Callable[[], None]:
    """Return a function with which any thread can set an event. On the loop, it does so at once."""
    loop, thread = asyncio.get_running_loop(), current_thread()
    return lambda: event.set() if current_thread() is thread else loop.call_soon_threadsafe(event.set)


async def send_signals(program: Part, run) -> None:
    """Send the signals that a run has not been sent yet, with alternating names."""
    with suppress(Conflict):  # It has ended.
        for number in range(sum(part.kind == "signal" for part in program.parts)):
            await run.signal(SIGNALS[(number + len(program.parts)) % 2], number, id=str(number))


def simulated(
    programs: Sequence[Part],
    seen: Counter[str] | None = None,
    queue: Queue | None = None,
    undo_policy: RetryPolicy = UNDO_POLICY,
) -> list[str]:
    """Judge workflows in virtual time. `seen` counts how they have ended, and what the operator has done."""

    async def scenario() -> list[str]:
        trial = Trial(Cluster(shop, bank, nodes=1, lease_s=LEASE_S), tick_s=0.25, queue=queue)
        trial.seen = Counter() if seen is None else seen
        trial.undo_policy = undo_policy
        return await trial.run(programs)

    return simulate(scenario)


def undo_policy_of(first_seed: int) -> RetryPolicy:
    return PATIENT_UNDO_POLICY if first_seed // TOGETHER % 2 else UNDO_POLICY


def shrunk(program: Part, undo_policy: RetryPolicy = UNDO_POLICY) -> Part:
    """Simplify a workflow for as long as it still breaks a rule when it runs alone."""
    broken = (each for each in simpler(program) if any(simulated([each], undo_policy=undo_policy)))
    smaller = next(broken, None)
    return program if smaller is None else shrunk(smaller, undo_policy)


def failures(seeds: range, seen: Counter[str]) -> Iterator[str]:
    """Describe the workflows of these seeds that break a rule, each as small as possible."""
    for batch in batched(seeds, TOGETHER, strict=False):
        policy = undo_policy_of(batch[0])
        verdicts = simulated([*map(draw, batch)], seen, undo_policy=policy)
        for seed, verdict in zip(batch, verdicts, strict=True):
            if verdict:
                small = shrunk(draw(seed), policy)
                [alone] = simulated([small], undo_policy=policy)
                yield f"seed {seed}, in the batch from {batch[0]}: {alone or verdict}\n{small}"


if __name__ == "__main__":
    logging.disable()
    first, count = map(int, sys.argv[1:])
    seen: Counter[str] = Counter()
    broken = sum(not print(each, flush=True) for each in failures(range(first, first + count), seen))
    print(f"{broken} of {count} workflows break a rule: {dict(seen)}")
    sys.exit(broken > 0)
