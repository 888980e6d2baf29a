"""Convergence: when updates have ended and time has passed, all replicas answer the same."""

from collections.abc import Iterable
from functools import partial

from coterie.errors import InvalidArgument

from ..operations import NEVER, Interval
from ..verdict import Verdict, inconclusive, passed, violated
from .common import freeze, per_key
from .register_operations import READS


def check_convergence(intervals: Iterable[Interval], *, settle_s: float = 0.0) -> Verdict:
    """Decide whether the last reads of each key agree.

    Every operation but `read` is an update. A read counts if it began at least `settle_s` seconds (of the
    records' `time`) after the last update of its key ended. A key that fewer than two processes read then is
    inconclusive. An update that failed may yet have left something at some replica, so it counts; one of
    unknown outcome counts as ended when its process gave up.
    """
    if not settle_s >= 0:
        raise InvalidArgument(f"settle_s must be at least 0 seconds, got {settle_s}")
    return per_key(intervals, partial(_decide, settle_ns=int(settle_s * 1e9)))


def _decide(group: list[Interval], settle_ns: int) -> Verdict:
    quiet = -1
    quiet_ns = None
    for op in group:
        if op.f not in READS:
            quiet = max(quiet, op.start if op.end == NEVER else op.end)
            quiet_ns = max(quiet_ns or 0, op.start_ns if op.end_ns is None else op.end_ns)
    final = [
        op
        for op in group
        if op.f in READS
        and op.outcome == "ok"
        and op.start > quiet
        and (quiet_ns is None or op.start_ns >= quiet_ns + settle_ns)
    ]
    for op in final[1:]:
        if freeze(op.result) != freeze(final[0].result):
            sentence = f"after the last update, {final[0]} and {op} differ"
            return violated("diverged", sentence, [final[0], op])
    if len({op.process for op in final}) < 2:
        key = "" if group[0].key is None else f" of key {group[0].key!r}"
        return inconclusive(f"fewer than two processes read{key} after the last update")
    return passed()
