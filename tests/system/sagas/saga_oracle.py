"""Compares what has become of a workflow with the ledger of its effects."""

from collections import Counter
from collections.abc import Iterator

from saga_programs import Part
from saga_shop import Order, bookings, names_in, orders


async def add_bookings(id_: str) -> None:
    """Copy the effects of an order's transactions into its ledger."""
    order = orders[id_]
    for key, (name, state) in (await bookings(id_, names_in(order.program))).items():
        order.acted[key] = name
        if state == "undone":
            order.undone.add(key)
        if state == "acted again":
            order.acted_again.add(name)


def violations(order: Order, status: str, relied: list[str], actions: list[str]) -> Iterator[str]:
    """Compare what a run says with the ledger."""
    live = {key: name for key, name in order.acted.items() if key not in order.undone}
    earlier = {name for part in order.program.parts[: order.begins_at] for name in names_in(part)}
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
        if status != "done" and name in earlier:  # A run cannot undo the steps of an earlier generation.
            continue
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


def has_undone_pivot(order: Order) -> bool:
    """Return whether the pivot is a child that has acted, and has ended by undoing all of its effects."""
    pivot = next(part for part in order.program.parts if part.pivot)
    inside = [path[-1] for path in pivot.walk()][1:]
    if any(part.kind in {"first", "except", "finally", "child"} for part in inside):
        return False  # It may have gone on after its last undo.
    keys = {key for key, name in order.acted.items() if name in names_in(pivot)}
    return bool(inside and keys) and keys <= order.undone and pivot.name not in order.finished
