"""The tape: the source of all random choices in a simulation. It is seeded, and can be edited.

A tape is a set of independent streams, one for each label ("link/a>b", "fault/3", ...). A stream is a
sequence of fractions in [0, 1). The caller maps each fraction onto its own range, so any fraction is legal
anywhere, and an edited tape always replays. An edit can also make a draw *calm*, which selects the least
disruptive choice: no loss, the shortest latency, no fault. Shrinking makes as many draws calm as it can.

Each stream has its own generator, so editing one stream does not change the others. This combines splittable
generators (Claessen and Pałka, 2013) with the choice sequence of Hypothesis (MacIver and Donaldson,
"Test-Case Reduction via Test-Case Generation", 2020).

    tape = Tape(7)
    link = tape.stream("link/a>b")
    latency_s = link.uniform(0.001, 0.010, calm=0.001)

    calmer = Tape(7, Edits({"link/*": Edit()}))         # every link calm, the rest as before
"""

import json
import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from coterie.errors import InvalidArgument

_MAX_QUOTED = 60
"""How many characters of invalid JSON an error message quotes."""


@dataclass(frozen=True, slots=True)
class Edit:
    """Overrides the draws of one random stream.

    From the index `calm_from` on, each draw is calm: it takes the least disruptive choice. `values` maps the
    index of a draw to a fraction in [0, 1), or to None for a calm draw, and has precedence over `calm_from`.
    `Edit()` makes the whole stream calm.
    """

    calm_from: int | None = 0
    values: Mapping[int, float | None] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.calm_from is not None and self.calm_from < 0:
            raise InvalidArgument(f"calm_from must be None or at least 0, got {self.calm_from}")
        for index, value in self.values.items():
            if index < 0 or not (value is None or 0.0 <= value < 1.0):
                raise InvalidArgument(f"the draw {index} must be None or in [0, 1), got {value!r}")


class Edits:
    """The `Edit` of each stream, by label. A label that ends with `*` is a prefix; the longest match wins."""

    def __init__(self, edits: Mapping[str, Edit] | None = None) -> None:
        self._edits: dict[str, Edit] = dict(edits or {})
        self._prefixes = sorted((key[:-1] for key in self._edits if key.endswith("*")), key=len, reverse=True)

    def __len__(self) -> int:
        return len(self._edits)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Edits) and self._edits == other._edits

    def __hash__(self) -> int:
        return hash(frozenset(self._edits))

    def __repr__(self) -> str:
        return f"Edits({self._edits!r})"

    def find(self, label: str) -> Edit | None:
        """Return the edit that applies to `label`."""
        found = self._edits.get(label)
        if found is not None:
            return found
        for prefix in self._prefixes:
            if label.startswith(prefix):
                return self._edits[prefix + "*"]
        return None

    def calm(self, labels: Iterable[str]) -> Edits:
        """Return a copy in which the streams of `labels` always take the least disruptive choice."""
        return Edits({**self._edits, **{label: Edit() for label in labels}})

    def with_edit(self, label: str, edit: Edit) -> Edits:
        """Return these edits with `edit` for `label`."""
        return Edits({**self._edits, label: edit})

    def to_json(self) -> str:
        """Return one line that `from_json` reads; short enough for a command line."""
        plain: dict[str, object] = {}
        for label, edit in sorted(self._edits.items()):
            values = {str(index): value for index, value in sorted(edit.values.items())}
            plain[label] = [edit.calm_from, values] if values else edit.calm_from
        return json.dumps(plain, separators=(",", ":"))

    @classmethod
    def from_json(cls, text: str) -> Edits:
        """Parse the output of `to_json`. Raises `InvalidArgument` for any other text."""
        try:
            edits = {}
            for label, plain in json.loads(text).items():
                calm_from, values = plain if isinstance(plain, list) else (plain, {})
                if not isinstance(calm_from, int | None):
                    raise TypeError(f"calm_from of {label!r} must be an integer or null, got {calm_from!r}")
                edits[label] = Edit(calm_from, {int(index): value for index, value in values.items()})
        except (AttributeError, TypeError, ValueError) as error:
            short = text if len(text) <= _MAX_QUOTED else f"{text[:_MAX_QUOTED]}..."
            raise InvalidArgument(f"invalid edits of the recorded choices {short!r}: {error}") from error
        return cls(edits)


class Stream:
    """One seeded sequence of random draws. Each method makes exactly one draw.

    An `Edit` can make a draw calm, which selects the least disruptive choice.
    """

    __slots__ = ("_drawn", "_edit", "_fraction", "_random")

    def __init__(self, label: str, seed: int, edit: Edit | None) -> None:
        self._random = random.Random(f"{seed}/{label}").random  # noqa: S311 - repeatable is the point
        self._edit: Edit = edit or Edit(None)
        self._drawn = 0
        self._fraction: Callable[[], float | None] = self._random if edit is None else self._edited

    def _edited(self) -> float | None:
        index = self._drawn
        edit = self._edit
        self._drawn += 1
        drawn = self._random()  # Even an overridden draw is consumed, so that later draws do not shift.
        if index in edit.values:
            return edit.values[index]
        if edit.calm_from is not None and index >= edit.calm_from:
            return None
        return drawn

    def fraction(self) -> float | None:
        """Return a random fraction in [0, 1), or None if an edit has disabled this draw (made it calm)."""
        return self._fraction()

    def uniform(self, low: float, high: float, *, calm: float | None = None) -> float:
        """Return a random float in [low, high). A draw disabled by an edit returns `calm`, or else `low`."""
        fraction = self._fraction()
        if fraction is None:
            return low if calm is None else calm
        return low + (high - low) * fraction

    def spread(self, low: float, high: float, *, calm: float | None = None) -> float:
        """Like `uniform`, but log-uniform: each order of magnitude is equally likely. Requires `low` > 0."""
        fraction = self._fraction()
        if fraction is None:
            return low if calm is None else calm
        return low * math.exp(math.log(high / low) * fraction)

    def chance(self, probability: float) -> bool:
        """Return True with this probability. A draw disabled by an edit returns False."""
        fraction = self._fraction()
        return fraction is not None and fraction < probability

    def below(self, bound: int) -> int:
        """Return a random int in [0, bound). A draw disabled by an edit returns 0."""
        return int((self._fraction() or 0.0) * bound)

    def choose[T](self, options: Sequence[T]) -> T:
        """Return a random item of `options`. A draw disabled by an edit returns the first."""
        return options[self.below(len(options))]

    def seed(self) -> int:
        """Return an int in [0, 2**53) to seed another generator. A draw disabled by an edit returns 0."""
        return self.below(1 << 53)


class Tape:
    """All random streams of one simulation. `seed` and `edits` determine every draw."""

    def __init__(self, seed: int, edits: Edits | None = None) -> None:
        self.seed = seed
        self.edits: Edits = edits or Edits()
        self._streams: dict[str, Stream] = {}

    def _stream(self, label: str) -> Stream:
        """Return the stream of `label`, the same one at each call."""
        found = self._streams.get(label)
        if found is None:
            found = self._streams[label] = Stream(label, self.seed, self.edits.find(label))
        return found

    @property
    def labels(self) -> tuple[str, ...]:
        """The labels of the streams that have been used, in the order of their first use."""
        return tuple(self._streams)
