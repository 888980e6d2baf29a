"""Two apps that execute the workflows of `saga_programs.py`, and keep a ledger of effects by key."""

import asyncio
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from saga_programs import Part

from coterie import App, CoterieError, Retry, Transaction, first, gather, receive, sleep, step, step_key
from coterie.access import Role, grant
from coterie.services import export_workflow, remote_workflow

shop = App("shop")
bank = App("bank")
RELEASING = shop.queue("releasing", concurrency=3, per_key=1, release_while_waiting=True)
old_shop = App("shop")
"""Declares tasks as they are before the fix. The nodes of `shop` execute their runs."""
PARTNER = grant(bank, Role("partner"), to=["app:shop"])
TWICE = Retry(attempts=2, base_s=0.01)
PATIENT = Retry(attempts=2, base_s=50, longest_s=50)
SIGNALS = shop.signal("left", int), shop.signal("right", int)
ASK = shop.update("ask", None, answer=dict[str, int])
THANKS = shop.signal("thanks", None)
"""Sent once the sender of `ASK` has an answer or an error."""
booked = shop.map("booked", str)
"""The ledger of the transactions, by order, step and key: `acted`, `undone` or `acted again`."""


class Declined(CoterieError):
    pass


shop.error(status=409)(Declined)
bank.error(status=409)(Declined)


@dataclass
class Order:
    """A workflow, and what has become of it in the world outside Coterie."""

    program: Part
    tick_s: float
    crash: Callable[[], None]
    cancel: Callable[[], None]
    is_fixed: bool = False
    is_fixed_on_restart: bool = False
    begins_at: int = 0
    """The index of the part with which the latest generation begins."""
    acted: dict[str, str] = field(default_factory=dict)
    """By key, the step that has had an effect."""
    undone: set[str] = field(default_factory=set)
    acted_again: set[str] = field(default_factory=set)
    """The steps that have acted with a key that was undone."""
    struck: set[str] = field(default_factory=set)
    """The steps and undos that have met a fault that strikes only once."""
    finished: set[str] = field(default_factory=set)
    """The children whose bodies have returned."""
    caught: set[str] = field(default_factory=set)
    """The steps whose effects a handler of an error has taken over."""

    def part(self, name: str) -> Part:
        return next(path[-1] for path in self.program.walk() if path[-1].name == name)

    def check_faults(self, part: Part) -> None:
        if part.fault == "outage" and not self.is_fixed:
            raise LookupError("it is down")
        if part.fault == "declined" and not self.is_fixed:
            raise Declined("no")

    def pause_after_effect(self, name: str, fault: str, ticks: int) -> Iterator[float]:
        """Let a fault strike a step or an undo that has acted. Yields the seconds for which to sleep."""
        is_first = name not in self.struck
        self.struck.add(name)
        if fault in {"crash", "deploy"} and is_first:
            self.is_fixed_on_restart |= fault == "deploy"
            self.crash()
            yield 100 * self.tick_s
        if fault == "cancel" and is_first:
            self.cancel()
        yield ticks * self.tick_s
        if (fault == "flaky" and is_first) or (fault == "lost" and not self.is_fixed):
            raise LookupError("the reply was lost")

    def act(self, name: str) -> Iterator[float]:
        part, key = self.part(name), step_key()
        self.check_faults(part)
        if key in self.undone:
            self.acted_again.add(name)
        self.acted[key] = name
        return self.pause_after_effect(name, part.fault, part.ticks)

    def void(self, name: str) -> Iterator[float]:
        self.undone.add(step_key())
        return self.pause_after_effect(f"undo {name}", self.part(name).undo_fault, 0)


orders: dict[str, Order] = {}


def names_in(part: Part) -> set[str]:
    return {path[-1].name for path in part.walk()} - {""}


async def act(id_: str, name: str) -> list[str]:
    for seconds in orders[id_].act(name):
        await asyncio.sleep(seconds)
    return [step_key()]


def act_in_a_thread(id_: str, name: str) -> list[str]:
    for seconds in orders[id_].act(name):
        time.sleep(seconds)
    return [step_key()]


async def charge(id_: str, name: str) -> list[str]:
    """The function that the fix renames to `act`."""
    return await act(id_, name)


async def void(id_: str, name: str) -> None:
    """Undo what was done with this key. The undo of a child undoes all that is left of its steps."""
    order = orders[id_]
    inside = names_in(order.part(name)) - {name}
    order.undone |= {key for key, each in order.acted.items() if each in inside}
    order.undone |= {key for key, (each, _) in (await bookings(id_, inside)).items() if each in inside}
    for seconds in order.void(name):
        await asyncio.sleep(seconds)


def void_in_a_thread(id_: str, name: str) -> None:
    for seconds in orders[id_].void(name):
        time.sleep(seconds)


async def bookings(id_: str, names: set[str]) -> dict[str, tuple[str, str]]:
    """Return the step and the state of each transaction of an order, by key."""
    if not any(orders[id_].part(name).kind == "transaction" for name in names):
        return {}
    found = [(item.key.split("/"), item.value) async for item in booked.scan(f"{id_}/")]
    return {key: (name, state) for (_, name, key), state in found}


@shop.transactional
async def book(txn: Transaction, id_: str, name: str) -> list[str]:
    orders[id_].check_faults(orders[id_].part(name))
    entry = f"{id_}/{name}/{step_key()}"
    txn.put(booked, entry, "acted again" if await txn.get(booked, entry) else "acted")
    return [step_key()]


@shop.transactional
async def unbook(txn: Transaction, id_: str, name: str) -> None:
    entry = f"{id_}/{name}/{step_key()}"
    txn.put(booked, entry, "undone" if await txn.get(booked, entry) == "acted" else "acted again")


export_workflow(bank, allow=PARTNER)(bank.task(retry=TWICE)(act))
export_workflow(bank, allow=PARTNER)(bank.task(retry=TWICE)(void))
UNDOS = {
    "": None,
    "function": void,
    "transaction": unbook,
    "task": shop.task(name="void_in_a_task", retry=TWICE)(void),
    "remote": remote_workflow(shop, app="bank")(void),
}
DEF_UNDOS = UNDOS | {"function": void_in_a_thread, "task": shop.task(retry=TWICE)(void_in_a_thread)}
ACTS = {
    ("function", ""): act,
    ("function", "def"): act_in_a_thread,
    ("transaction", ""): book,
    ("task", ""): shop.task(name="act_in_a_task", retry=TWICE)(act),
    ("task", "def"): shop.task(retry=TWICE)(act_in_a_thread),
    ("task", "name"): shop.task(name="charge", retry=TWICE)(act),
    ("task", "former_names"): shop.task(name="collect", former_names=("bill",), retry=TWICE)(act),
    ("remote", ""): remote_workflow(shop, app="bank")(act),
}
OLD_ACTS = ACTS | {
    ("task", "name"): old_shop.task(retry=TWICE)(charge),
    ("task", "former_names"): old_shop.task(name="bill", retry=TWICE)(charge),
}


async def body(id_: str, name: str, begins_at: int = 0, earlier: tuple[str, ...] = ()) -> list[str]:
    """Execute the workflow, or a child. Return the keys, children and signals that it relies on."""
    order = orders[id_]
    if name:
        relied = await execute(id_, order.part(name).parts[0])
        order.finished.add(name)
        return [*relied, f"child {name}"]
    order.begins_at = begins_at
    if any(part.kind == "update" for part in order.program.parts[:begins_at]):
        await receive(THANKS)  # Otherwise the end of the run would release a sender that is still waiting.
    return await execute_generation(id_, begins_at, [*earlier])


async def execute_generation(id_: str, begins_at: int, relied: list[str]) -> list[str]:
    order, is_past_pivot = orders[id_], False
    for index, part in enumerate(order.program.parts[begins_at:], begins_at):
        if part.kind == "continue":
            await WORKFLOWS[order.program.parks].continue_as_new(id_, "", index + 1, tuple(relied))
        try:
            relied += await execute(id_, part)
        except Exception:
            if not (is_past_pivot and order.is_fixed):  # The fix handles the errors after the pivot.
                raise
            order.caught |= names_in(part)
        is_past_pivot |= part.pivot
    return relied


WORKFLOWS = {
    False: shop.workflow(name="saga")(body),
    True: shop.workflow(name="patient", failed="park")(body),
}


async def execute(id_: str, part: Part) -> list[str]:
    order = orders[id_]
    seconds = part.ticks * order.tick_s
    match part.kind, part.parts:
        case "sequence", parts:
            return [key for each in parts for key in await execute(id_, each)]
        case "gather", parts:
            return [key for keys in await gather(execute(id_, each) for each in parts) for key in keys]
        case "first", parts:
            return (await first(*(execute(id_, each) for each in parts)))[1]
        case "group", parts:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(execute(id_, each)) for each in parts]
            return [key for task in tasks for key in task.result()]
        case "timeout", [inner]:
            async with asyncio.timeout(1000 if order.is_fixed else seconds + order.tick_s / 2):
                return await execute(id_, inner)
        case "except", [inner, handler]:
            try:
                return await execute(id_, inner)
            except Exception:
                order.caught |= names_in(inner)
                return await execute(id_, handler)
        case "finally", [inner, cleanup]:
            try:
                return await execute(id_, inner)
            finally:
                await execute(id_, cleanup)
        case "update", _:
            return await execute_update(id_, part)
    return await execute_leaf(id_, part)


async def execute_update(id_: str, part: Part) -> list[str]:
    request = await receive(ASK)
    relied = [key for each in part.parts for key in await execute(id_, each)]
    if part.fault != "forgotten":
        await request.answer({"number": 1, "row": 2} if orders[id_].is_fixed else {"number": 1})
    return relied


async def execute_leaf(id_: str, part: Part) -> list[str]:
    order = orders[id_]
    if part.kind == "signal":
        _, number = await first(*map(receive, SIGNALS))
        return [f"signal {number}"]
    if part.kind in {"sleep", "bug"}:
        if part.ticks:
            await sleep(part.ticks * order.tick_s)
        if part.kind == "bug" and not order.is_fixed:
            raise ZeroDivisionError
        return []
    return await execute_step(id_, part)


async def execute_step(id_: str, part: Part) -> list[str]:
    acts = ACTS if orders[id_].is_fixed else OLD_ACTS
    function = WORKFLOWS[part.parks] if part.kind == "child" else acts[part.kind, part.variant]
    if part.has_id:
        function = function.options(id=f"{id_}-{part.name}")
    undo = (DEF_UNDOS if part.variant == "def" else UNDOS)[part.undo]
    if part.has_id and part.undo == "task":
        undo = undo.options(id=f"{id_}-{part.name}")
    retry = TWICE if part.kind in {"function", "transaction"} else None
    if part.backs_off and orders[id_].tick_s >= PATIENT.base_s / 200:  # Only virtual time has such ticks.
        retry = PATIENT
    return await step(function, id_, part.name, undo=undo, pivot=part.pivot, retry=retry)
