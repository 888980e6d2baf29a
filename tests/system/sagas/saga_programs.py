"""Random workflows as data: how they are drawn, shown and shrunk. `saga_shop.py` executes them."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from random import Random

STEPS = ("function", "transaction", "task", "remote", "child")
VARIANTS = {
    "function": ("", "", "def"),
    "task": ("", "", "def", "name", "former_names"),  # With the last two, the fix renames it.
}
FAULTS = (
    "outage",  # It fails without an effect, until the fix.
    "lost",  # It acts, and then fails, until the fix.
    "flaky",  # It acts, and then fails once.
    "declined",  # It raises a declared error, until the fix.
    "crash",  # Its node dies just after its effect.
    "cancel",  # The run is cancelled just after its effect.
)
UNDO_FAULTS = (
    "lost",
    "crash",
    "deploy",  # As `crash`, and the next node has the fix.
)


@dataclass(frozen=True)
class Part:
    """A step, a message, or a way to combine `parts`.

    A child has its body as its only part. An update is received before its parts, and answered after them
    unless its fault is `forgotten`. At `continue`, the run continues as new with the parts that follow.
    """

    kind: str
    name: str = ""
    parts: tuple[Part, ...] = ()
    undo: str = ""
    """The kind of step that undoes it."""
    variant: str = ""
    """How it is declared. The undo of a `def` is a `def` too."""
    fault: str = ""
    undo_fault: str = ""
    ticks: int = 0
    """How long it takes, or may take."""
    pivot: bool = False
    has_id: bool = False
    backs_off: bool = False
    """Whether its backoff is so long that the run leaves its node."""
    parks: bool = False
    """Whether the workflow has `failed="park"`."""

    def walk(self, above: tuple[Part, ...] = ()) -> Iterator[tuple[Part, ...]]:
        """Yield the path to each part."""
        yield (*above, self)
        for part in self.parts:
            yield from part.walk((*above, self))

    def __str__(self) -> str:
        options = (each.name for each in fields(self) if each.name not in {"kind", "parts"})
        head = " ".join(
            [self.kind, *(f"{name}={value}" for name in options if (value := getattr(self, name)))]
        )
        return "\n    ".join([head, *(line for part in self.parts for line in str(part).splitlines())])


class Dice(Random):
    """Draws the parts of one workflow."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.names = map(str, itertools.count(1))

    def leaf(self, kind: str, *, is_plain: bool = False) -> Part:
        fault = "" if is_plain or self.random() < 0.7 else self.choice(FAULTS)
        undo = "" if is_plain else self.choice(("", "function", "function", "task", "remote"))
        if kind == "transaction":
            undo = undo and kind
            fault = fault if fault in {"outage", "declined"} else ""
        if kind == "remote" and fault == "crash":
            fault = "lost"
        has_id = kind == "task" and self.random() < 0.3
        return Part(
            kind,
            next(self.names),
            undo=undo,
            variant=self.choice(VARIANTS.get(kind, ("",))),
            fault=fault,
            undo_fault=self.undo_fault(undo),
            ticks=self.choice((0, 0, 0, 0, 1, 1, 3, 3, 9, 12)),  # A parent leaves its node after 8 ticks.
            backs_off=kind == "function" and self.random() < 0.2,
            has_id=has_id,
        )

    def undo_fault(self, undo: str) -> str:
        if undo in {"", "transaction"} or self.random() < 0.7:
            return ""
        return "lost" if undo == "remote" else self.choice(UNDO_FAULTS)

    def child(self, body: Part) -> Part:
        undo = self.choice(("", "function", "task"))
        has_id, parks = self.random() < 0.3, self.random() < 0.2
        fault = self.undo_fault(undo)
        return Part("child", next(self.names), (body,), undo, undo_fault=fault, has_id=has_id, parks=parks)

    def tree(self, steps: int, above: tuple[str, ...] = ()) -> Part:
        """Draw a part of a body. `above` has the kinds of the parts around it."""
        kind = self.choice(("child", "child", "timeout", "except", "finally", "bug", "sleep", *[""] * 12))
        if kind == "child":
            return self.child(self.tree(steps))
        if kind == "timeout":
            return Part(kind, "", (self.tree(steps, (*above, kind)),), ticks=self.choice((2, 20)))
        if kind in {"except", "finally"}:
            return Part(kind, "", (self.tree(steps, (*above, kind)), self.leaf("function", is_plain=True)))
        if kind == "sleep" or (kind == "bug" and not may_hide_a_bug(above)):
            return Part("sequence", "", (Part(kind, ticks=self.choice((0, 1, 2))), self.tree(steps, above)))
        if steps == 1:
            return self.leaf(self.choice(STEPS[:-1]))
        kind = self.choice(("sequence", "sequence", "gather", "first", "group"))
        left = self.randint(1, steps - 1)
        return Part(kind, "", (self.tree(left, (*above, kind)), self.tree(steps - left, (*above, kind))))

    def stage(self, steps: int, *, may_be_pivot: bool) -> Part:
        """Draw a part of the outermost body. Two shapes that `tree` seldom draws get their own share."""
        shape = self.random()
        if shape < 0.08:
            bug = Part("bug", ticks=self.choice((1, 2)))
            return Part("group", parts=(self.tree(steps, ("group",)), bug))
        is_timed_child = shape < 0.16
        if is_timed_child:
            last = replace(self.leaf("function"), undo="function", fault=self.choice(("", "lost")))
            body = Part("sequence", parts=(self.tree(steps, ("timeout",)), last))
            part = self.child(Part("timeout", parts=(body,), ticks=20))
        else:
            part = self.tree(steps)
        if may_be_pivot and part.kind in STEPS and (is_timed_child or self.random() < 0.3):
            return replace(part, pivot=True, undo="", undo_fault="")
        return part

    def add_update(self, parts: list[Part]) -> None:
        index = self.randrange(len(parts))
        end = index + (parts[index].kind != "signal" and not parts[index].pivot and self.random() < 0.5)
        fault = self.choice(("", "", "forgotten"))
        parts[index:end] = [Part("update", parts=tuple(parts[index:end]), fault=fault)]


def may_hide_a_bug(above: tuple[str, ...]) -> bool:
    """Return whether a run could get past a bug, by catching it or by cancelling its cleanup.

    The fix would then change what the run has done long before, which needs a new version of the workflow.
    """
    return "except" in above or ("finally" in above and bool({"first", "timeout"} & {*above}))


def draw(seed: int) -> Part:
    """Return a workflow with two to seven steps."""
    dice = Dice(seed)
    parts: list[Part] = []
    left = dice.randint(2, 7)
    while left:
        steps = dice.randint(1, left)
        left -= steps
        part = dice.stage(steps, may_be_pivot=not any(each.pivot for each in parts))
        parts += [part, *[Part("signal")] * dice.choice((0, 0, 0, 0, 1, 2))]
    if dice.random() < 0.25:
        dice.add_update(parts)
    if dice.random() < 0.15:
        parts.insert(dice.randint(1, len(parts)), Part("continue"))
    return Part("sequence", "", tuple(parts), parks=dice.random() < 0.2)


def draw_late_child(seed: int) -> Part:
    """Return a workflow in which a failure cancels a child that a retry reaches only after other calls."""
    dice = Dice(seed)
    before = dice.choice((dice.leaf("function"), dice.leaf("transaction"), Part("sleep", ticks=1)))
    branch = Part("sequence", parts=(before, dice.child(dice.tree(dice.randint(1, 3), ("group", "first")))))
    if dice.random() < 0.6:
        rival = replace(dice.leaf("function", is_plain=True), ticks=dice.choice((3, 9)))
        branch = Part("first", parts=(branch, rival))
    outage = replace(dice.leaf("function", is_plain=True), fault="outage")
    failure = dice.choice((Part("bug"), outage))
    failing = Part("sequence", parts=(Part("sleep", ticks=dice.choice((1, 2, 4))), failure))
    group = Part(dice.choice(("group", "group", "gather")), parts=(branch, failing))
    return Part("sequence", parts=(group,), parks=dice.random() < 0.5)


def simpler(part: Part) -> Iterator[Part]:
    """Yield the variants of a workflow that lack one part or one option."""
    for index, inner in enumerate(part.parts):
        before, after = part.parts[:index], part.parts[index + 1 :]
        if part.kind == "sequence" and len(part.parts) > 1:
            yield replace(part, parts=(*before, *after))
        for variant in (*inner.parts, *simpler(inner)):
            yield replace(part, parts=(*before, variant, *after))
    for option in (
        "undo",
        "variant",
        "fault",
        "undo_fault",
        "ticks",
        "pivot",
        "has_id",
        "backs_off",
        "parks",
    ):
        if getattr(part, option):
            yield replace(part, **{option: type(getattr(part, option))()})
