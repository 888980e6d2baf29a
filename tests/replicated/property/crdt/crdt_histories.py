"""Runs histories of replicas, and judges each value by a model that only knows who had seen which edit."""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from state_join import meet, merge

from coterie.replicated import crdt
from coterie.replicated.crdt import EMPTY, CrdtEntries, Delta, VersionVector


class Inner(crdt.Record):
    counter: crdt.PNCounter


class Everything(crdt.Record):
    add_wins: crdt.AddWinsSet[int]
    remove_wins: crdt.RemoveWinsSet[int]
    flag: crdt.Flag
    register: crdt.Register[int]
    multi_value: crdt.MultiValue[int]
    inner: Inner


KINDS: dict[str, crdt.Kind[Any]] = {"record": crdt.kind_of(Everything)}
KINDS |= {
    name: crdt.kind_of(kind.cls)
    for name, kind in (KINDS["record"].fields | crdt.kind_of(Inner).fields).items()
    if name != "inner"
}
FIELDS = list(KINDS)[1:]
ACTIONS = (
    ["add"] * 4 + ["pull", "collect"] * 3 + ["remove", "join", "restart", "gossip"] * 2 + ["delete", "both"]
)
Step = tuple[str, int, int]
"""An action, a node, and a number from which the action takes its arguments."""


class Edit(NamedTuple):
    id: int
    field: str
    action: str
    argument: Any
    time: int
    saw: frozenset[int]


def expected(name: str, known: list[Edit]) -> Any:
    """Return the value of a field by the definition of its type."""
    edits = [edit for edit in known if edit.field == name or edit.action == "delete"]

    def cancels(later: Edit, edit: Edit) -> bool:
        if later.action == "delete":
            return edit.action == "add"
        if name in {"add_wins", "remove_wins"}:
            return bool(later.argument == edit.argument)
        return name != "counter" or later.action == "remove"

    live = [e for e in edits if not any(e.id in later.saw and cancels(later, e) for later in edits)]
    added = [edit.argument for edit in live if edit.action == "add"]
    match name:
        case "counter":
            return sum(added)
        case "flag":
            return bool(added)
        case "register":
            return max(((e.time, e.argument) for e in live if e.action == "add"), default=(0, None))[1]
        case "remove_wins":
            return sorted(set(added) - {edit.argument for edit in live if edit.action == "remove"})
    return sorted(set(added))


def perform(name: str, value: Any, action: str, number: int) -> Any:
    """Edit a draft, and return the argument of the edit."""
    adding = action == "add"
    if name.endswith("wins"):
        getattr(value, action)(number % 2)
        return number % 2
    if name == "flag":
        return value.enable() if adding else value.disable()
    if name == "counter":
        value.add(number - 30) if adding else value.reset()
        return number - 30
    value.set(number) if adding else value.clear()
    return number


@dataclass
class Replica:
    writer: int
    ended: set[int] = field(default_factory=set)
    entries: CrdtEntries = EMPTY
    seen: VersionVector = field(default_factory=VersionVector)


class History:
    def __init__(self, name: str, steps: Iterable[Step]) -> None:
        self.name, self.kind = name, KINDS[name]
        self.nodes = [Replica(writer) for writer in (1, 2, 3)]
        self.log: list[Delta] = []
        self.edits: list[tuple[crdt.Dot, Edit]] = []
        for step in steps:
            self.step(*step)

    def step(self, action: str, at: int, number: int) -> None:
        node, other = self.nodes[at], self.nodes[(at + 1 + number % 2) % 3]
        match action:
            case "pull":
                self.pull(node, other, 1 + number // 16)
            case "gossip":
                for each in self.nodes:
                    self.pull(node, each)
                for each in self.nodes:
                    self.pull(each, node)
            case "join":
                sent = CrdtEntries.decode(other.entries.encode())
                node.entries = merge(node.entries, node.seen, sent, other.seen)
                node.seen.join(other.seen)
            case "restart":
                node.ended.add(node.writer)
                if number % 4 == 0:  # As if the other node had started from a copy of this disk.
                    other.ended |= node.ended
                node.writer += 3
            case "collect":
                for each in self.nodes:
                    self.pull(node, each)
                stable = meet(*(each.seen for each in self.nodes))
                collectable = crdt.may_have_garbage(node.entries, node.ended)
                self.write(node, lambda dot: crdt.collect(node.entries, dot, stable, node.ended))
                assert collectable or not self.log[-1].changes
            case "delete":
                self.note(node, "", action, None, 0)
                self.write(node, lambda dot: crdt.delete(node.entries, dot))
            case _:
                self.edit(node, ["add", "remove", "add"] if action == "both" else [action], number)
        self.judge(node)

    def edit(self, node: Replica, actions: list[str], number: int) -> None:
        def change(draft: Any) -> None:
            name, value = self.fields(draft)[number % 11 % len(self.fields(draft))]
            for action in actions:
                argument = perform(name, value, action, number)
                self.note(node, name, action, argument, number % 7)

        self.write(node, lambda dot: self.kind.update(node.entries, change, dot, number % 7))

    def note(self, node: Replica, name: str, action: str, argument: Any, time: int) -> None:
        now = node.seen.next(node.writer)
        saw = frozenset(edit.id for dot, edit in self.edits if dot == now or node.seen.covers(dot))
        self.edits.append((now, Edit(len(self.edits), name, action, argument, time, saw)))

    def write(self, node: Replica, make: Callable[[crdt.Dot], tuple[Delta | None, CrdtEntries]]) -> None:
        dot = node.seen.next(node.writer)
        delta, entries = make(dot)
        self.log.append(Delta.decode(dot, delta.encode()) if delta else Delta(dot, ()))
        assert node.entries.apply(self.log[-1]) == entries
        node.entries = crdt.unpack(crdt.pack(entries))
        node.seen.add(dot)

    def pull(self, node: Replica, other: Replica, limit: int | None = None) -> None:
        for delta in [d for d in self.log if other.seen.covers(d.dot) and not node.seen.covers(d.dot)][
            :limit
        ]:
            assert delta.ready(node.seen)
            node.entries = node.entries.apply(delta)
            node.seen.add(delta.dot)

    def fields(self, value: Any) -> list[tuple[str, Any]]:
        if self.name != "record":
            return [(self.name, value)]
        return [(name, getattr(value if hasattr(value, name) else value.inner, name)) for name in FIELDS]

    def judge(self, node: Replica) -> None:
        known = [edit for dot, edit in self.edits if node.seen.covers(dot)]
        for name, value in self.fields(self.kind.view(node.entries)):
            found = value
            if name.endswith("wins"):
                found = [element for element in (0, 1) if element in value]
                assert (list(value), len(value), bool(value)) == (found, len(found), bool(found))
            assert found == expected(name, known), name

    def settle(self) -> CrdtEntries:
        """Let the nodes exchange everything and collect garbage; return the entries that they agree on."""
        for at in [0, 1, 2] * 4:
            self.step("collect", at, 0)
            self.step("gossip", at, 0)
        assert self.nodes[0].entries == self.nodes[1].entries == self.nodes[2].entries
        return self.nodes[0].entries


def run_seeds(name: str, seeds: int) -> None:
    for seed in range(seeds):
        draw = random.Random(seed)
        if name == "counter":  # Resets are too frequent below for totals to last until they are folded.
            ended = [(action, at, draw.randrange(100)) for at in (0, 1) * 3 for action in ("add", "restart")]
            actions = draw.choices(["collect", "gossip", "pull", "remove", "restart"], [8, 2, 5, 2, 1], k=20)
            History(
                name, ended + [(each, draw.randrange(3), draw.randrange(100)) for each in actions]
            ).settle()
        History(
            name, [(draw.choice(ACTIONS), draw.randrange(3), draw.randrange(100)) for _ in range(70)]
        ).settle()
