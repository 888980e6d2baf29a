"""What each feature costs through each interface, with a small and a large input, beside a peer or the floor.

    python -m benchmarks.work.features [--quick] [--json] [WORD ...]

With words, it measures only the features whose name has one of them. `_feature_table.py` lists the features,
what grows in each, and with what each is compared.

A cost is the CPU time of one operation in the caller, the worker and the servers together, until the work
that it has started is done. A ratio is our cost through that of the peer, so above 1 the peer is cheaper.
`growth` is the cost of the large input through that of the small one. The large input is a hundred times as
large, so a growth well above 100 means that the cost grows faster than the work. With `--quick`, it is
only ten times as large.

The peers and the floors do less than Coterie:

- Celery's Redis is Valkey, which syncs nothing to the disk. It also has the results of Celery on Coterie.
- DBOS runs a workflow in its caller's process, so it neither hands over nor decodes the arguments.
- PgQueuer stores no results.
- Bare SQL is asyncpg and msgspec in the caller's process, without retries, fences or leases.
- An empty Python process imports nothing, whereas a command imports the app too.
"""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import partial
from importlib.util import find_spec
from itertools import groupby

from .._harness import Goal, Row, Sample, compare, take_turns
from ._feature_systems import Caller, start_callers
from ._feature_table import FEATURES, QUICK_SCALE, SCALE, Feature, Way

TITLE = "Features: the cost of each through each interface, with a small and a large input"
UNIT = "CPU-ms"
MARGIN = 1.5
"""How much faster than the input a cost may seem to grow, because of noise."""


def measure(feature: Feature, callers: Mapping[Way, Caller], *, quick: bool) -> list[Row]:
    """Return the rows of the small input, and then those of the large one, which have the growth as goal."""
    ways = [way for way in feature.ways if way in callers]
    scale, seconds, rounds = (QUICK_SCALE, 0.02, 1) if quick else (SCALE, 0.07, 3)
    for way in ways:
        callers[way].warm_up(feature)

    def rows_of(size: int) -> list[Row]:
        turns = {way.name: partial(callers[way].cost, feature, size, seconds) for way in ways}
        samples: dict[str, list[Sample]] = take_turns(turns, rounds=rounds, warm_up=0)
        return compare(feature.title(size), samples, unit=UNIT)

    small, large = rows_of(feature.small), rows_of(feature.small * scale)
    return small + [with_growth(*pair, scale) for pair in zip(small, large, strict=True)]


def with_growth(small: Row, large: Row, scale: int) -> Row:
    """Return `large`, with a verdict on its growth unless it is the peer's row."""
    if large.name == large.beside:
        return large
    goal = Goal(large.name, of="small", at_most=MARGIN * scale)
    return replace(large, goals=(goal.judge({}, {"small": large.median / small.median}, UNIT),))


def run(quick: bool = False, features: Sequence[Feature] = FEATURES) -> list[Row]:
    """Measure the features, one after the other."""
    ways = dict.fromkeys(way for feature in features for way in feature.ways)
    missing = [way for way in ways if way.package and not find_spec(way.package)]
    for way in missing:
        sys.stderr.write(f"NOT MEASURED: {way.name}. `make bench` installs it.\n")
    with ExitStack() as stack:
        callers = start_callers([way for way in ways if way not in missing], stack)
        return [row for feature in features for row in measure(feature, callers, quick=quick)]


def markdown(rows: Sequence[Row]) -> str:
    """Return a table that has both sizes in one line."""
    lines = [
        f"| feature | by | small, {UNIT} | large, {UNIT} | growth | ratio, small | ratio, large |",
        "|---|---|--:|--:|--:|--:|--:|",
    ]
    parts = [list(part) for _, part in groupby(rows, lambda row: row.part)]
    for smalls, larges in zip(parts[::2], parts[1::2], strict=True):
        for small, large in zip(smalls, larges, strict=True):
            title, ratios = "", f"{small.ratio:.2f} | {large.ratio:.2f}"
            if small.name == small.beside:
                title, ratios = small.part, "|"
            costs = f"{small.median:,.2f} | {large.median:,.2f} | {large.median / small.median:.1f}"
            lines.append(f"| {title} | {small.name} | {costs} | {ratios} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    """Be the command line."""
    parser = argparse.ArgumentParser(description=TITLE)
    parser.add_argument("words", nargs="*", metavar="WORD", help="only the features whose name has one")
    parser.add_argument("--quick", action="store_true", help="short runs, for a first look")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    options = parser.parse_args()
    for word in options.words:
        if not any(word in each.name for each in FEATURES):
            parser.error(f"no feature has {word!r}; there are: {'; '.join(each.name for each in FEATURES)}")
    chosen = [each for each in FEATURES if any(word in each.name for word in options.words)]
    rows = run(options.quick, chosen or FEATURES)
    if options.json:
        sys.stdout.write(json.dumps([asdict(row) for row in rows], indent=2) + "\n")
    else:
        sys.stdout.write(markdown(rows))


if __name__ == "__main__":
    main()
