"""Two apps that execute the workflows of `saga_programs.py`, and keep a ledger of effects by key."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from saga_programs import Part

from coterie import App, CoterieError, Retry, Transaction, first, gather, receive, sleep, step, step_key
from coterie.access import Role, grant
from coterie.services import export_workflow, remote_workflow

shop = App("shop")
bank = App("bank")
PARTNER = grant(bank, Role("partner"), to=["app:shop"])
TWICE = Retry(attempts=2, base_s=0.01)
SIGNALS = shop.signal("left", int), shop.signal("right", int)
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
    is_fixed: bool = False
    cancel: asyncio.Event = field(default_factory=asyncio.Event)
    acted: dict[str, str] = field(default_factory=dict)
    """By key, the step that has had an effect."""
    undone: set[str] = field(default_factory=set)
    acted_again: set[str] = field(default_factory=set)
    """The steps that have acted with a key that was undone."""
    struck: set[str] = field(default_factory=set)
    """The steps that have met a fault that strikes only once."""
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


orders: dict[str, Order] = {}


def names_in(part: Part) -> set[str]:
    return {path[-1].name for path in part.walk()} - {""}


async def act(id_: str, name: str) -> list[str]:
    order, key = orders[id_], step_key()
    part = order.part(name)
    order.check_faults(part)
    if key in order.undone:
        order.acted_again.add(name)
    order.acted[key] = name
    fault = "" if name in order.struck else part.fault
    order.struck.add(name)
    if fault == "crash":
        order.crash()
        await asyncio.sleep(100 * order.tick_s)
    if fault == "cancel":
        order.cancel.set()
    await asyncio.sleep(part.ticks * order.tick_s)
    if fault == "flaky" or (part.fault == "lost" and not order.is_fixed):
        raise LookupError("the reply was lost")
    return [key]


async def void(id_: str, name: str) -> None:
    """Undo what was done with this key. The undo of a child undoes all that is left of its steps."""
    order = orders[id_]
    inside = names_in(order.part(name)) - {name}
    order.undone |= {step_key(), *(key for key, each in order.acted.items() if each in inside)}
    order.undone |= {key for key, (each, _) in (await bookings(id_, inside)).items() if each in inside}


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


act_task = shop.task(name="act_in_a_task", retry=TWICE)(act)
void_task = shop.task(name="void_in_a_task")(void)
export_workflow(bank, allow=PARTNER)(bank.task(retry=TWICE)(act))
export_workflow(bank, allow=PARTNER)(bank.task(void))
UNDOS = {
    "": None,
    "function": void,
    "transaction": unbook,
    "task": void_task,
    "remote": remote_workflow(shop, app="bank")(void),
}
ACTS = {
    "function": act,
    "transaction": book,
    "task": act_task,
    "remote": remote_workflow(shop, app="bank")(act),
}


async def body(id_: str, name: str) -> list[str]:
    """Execute the workflow, or a child. Return the keys, children and signals that it relies on."""
    order = orders[id_]
    if name:
        relied = await execute(id_, order.part(name).parts[0])
        order.finished.add(name)
        return [*relied, f"child {name}"]
    relied, is_past_pivot = [], False
    for part in order.program.parts:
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
    return await execute_leaf(id_, part)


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
    function = WORKFLOWS[part.parks] if part.kind == "child" else ACTS[part.kind]
    if part.has_id:
        function = function.options(id=f"{id_}-{part.name}")
    undo = UNDOS[part.undo]
    if part.has_id and part.undo == "task":
        undo = undo.options(id=f"{id_}-{part.name}")
    retry = TWICE if part.kind in {"function", "transaction"} else None
    return await step(function, id_, part.name, undo=undo, pivot=part.pivot, retry=retry)
