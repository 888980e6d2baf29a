"""What a permission check costs.

    python -m benchmarks.permissions [--quick] [--json]

Processor time of one check at the operations hook, in an app with 1,000 rules, 100 roles and 1,000 users.
Each principal is freshly decoded, as after a call over the wire. The raw limit is one lookup in a dict.
A node matches a principal against the grants when it first sees it; the last row shows that.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

import msgspec

from coterie import App
from coterie.access import Principal, Role, allow
from coterie.ports.bindings import Bindings
from coterie.ports.context import Call, Metadata
from coterie.security.permissions import Permissions

from ._harness import Goal, Row, Sample, compare, main, take_turns

__all__ = ["TITLE", "run"]

TITLE = "What a permission check costs"
USERS = [
    Metadata(principal=Principal("user", f"u{n}@example.org", "", ("team0", "all"))) for n in range(1000)
]


def _timed(check: Callable[..., object], target: str, repeats: int) -> Sample:
    spent_s, encoded = 0.0, msgspec.msgpack.encode(USERS)
    for _ in range(repeats):
        calls = [
            Call("", Bindings(), None, each) for each in msgspec.msgpack.decode(encoded, type=list[Metadata])
        ]
        began = time.process_time()
        for call in calls:
            check("read", target, "key", dict, call)
        spent_s += time.process_time() - began
    return Sample(spent_s / repeats / len(USERS) * 1e6)


def run(quick: bool = False) -> list[Row]:
    """Measure checks that allow."""
    app = App("shop")
    for n in range(100):
        app.grant(Role(f"role{n}", *(f"map{10 * n + m}:read" for m in range(10))), to=[f"group:team{n}"])
    for n in range(1000):
        app.restrict("read", f"map{n}", f"map{n}:read")
    app.restrict("read", "own", allow("map0:read", when=lambda question: question.key == "key"))

    def hook() -> Callable[..., None]:
        return Permissions(app).authorize  # A node installs it as `Operations.authorize`.

    rounds, repeats = (3, 10) if quick else (15, 100)
    candidates: dict[str, Callable[[], Sample]] = {
        "dict lookup": partial(_timed, lambda action, target, *_: app.rules[action, target], "map3", repeats),
        "coterie": partial(_timed, hook(), "map3", repeats),
        "coterie, with a condition": partial(_timed, hook(), "own", repeats),
        "coterie, new principal": lambda: _timed(hook(), "map3", 1),
    }
    samples = take_turns(candidates, rounds=rounds)
    return compare("one check", samples, unit="µs", goals=[Goal("coterie", at_most=1.0)])


if __name__ == "__main__":
    main(TITLE, run, sys.argv[1:])
