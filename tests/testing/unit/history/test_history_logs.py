"""Logs: anomalies by hand, and broken systems."""

import itertools
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from simulated import decide, done, history, simulate

from coterie.errors import InvalidArgument
from coterie.testing.history import History, HistoryRecord, check


def rows_of(*operations: tuple[Any, ...]) -> History:
    return done(*((p, f, None, argument, result) for p, f, argument, result in operations))


A, R = "append", "read"
LOGS = {
    "inconsistent-offset": rows_of((0, A, "a", 0), (0, A, "b", 0)),
    "duplicated-record": rows_of((0, A, "a", 0), (1, R, 0, [[0, "a"], [1, "a"]])),
    "unappended-record": rows_of((1, R, 0, [[0, "a"]])),
    "future-read": rows_of((1, R, 0, [[0, "a"]]), (0, A, "a", 0)),
    "aborted-read": history(
        (0, "invoke", A, None, "a"),
        (0, "fail", A, None, None),
        (1, "invoke", R, None, 0),
        (1, "ok", R, None, [[0, "a"]]),
    ),
    "reordered-records": rows_of((0, A, "a", 1), (0, A, "b", 0)),
    "read-went-back": rows_of(
        (0, A, "a", 0), (0, A, "b", 1), (1, R, None, [[0, "a"], [1, "b"]]), (1, R, None, [[0, "a"]])
    ),
    "lost-record": rows_of((0, A, "a", 0), (0, A, "b", 1), (0, A, "c", 2), (1, R, 0, [[0, "a"], [2, "c"]])),
}


@pytest.mark.parametrize("anomaly", LOGS)
def test_each_anomaly_of_a_log_is_named(anomaly: str) -> None:
    verdict = check(LOGS[anomaly], "log")
    assert (verdict.status, verdict.anomaly) == ("violated", anomaly), str(verdict)
    assert 1 <= len(verdict.witness) <= 4


def test_a_record_that_another_reader_saw_must_not_be_passed_over() -> None:
    unknown = [
        HistoryRecord(process=0, type="invoke", f=A, value="a"),
        HistoryRecord(process=0, type="info", f=A),
    ]
    reads = rows_of((3, A, "b", 1), (1, R, 0, [[0, "a"], [1, "b"]]), (2, R, 0, [[1, "b"]])).operations
    later = [HistoryRecord(process=o.process, type=o.type, f=o.f, value=o.value) for o in reads]
    assert check([*unknown, *later], "log").anomaly == "lost-record"
    assert check([*unknown, *later[:2], *later[4:]], "log").ok, "nobody saw that it happened"


def test_log_readers_continue_from_their_positions() -> None:
    appended = [(0, A, "a", 0), (0, A, "b", 1), (0, A, "c", 2)]
    assert check(rows_of(*appended, (1, R, None, [[0, "a"]]), (1, R, None, [[1, "b"], [2, "c"]])), "log").ok
    gap = rows_of(*appended, (1, R, None, [[0, "a"]]), (1, R, None, [[2, "c"]]))
    assert check(gap, "log").anomaly == "lost-record"
    sought = rows_of(*appended, (1, R, None, [[0, "a"]]), (1, "seek", None, None), (1, R, None, [[2, "c"]]))
    assert check(sought, "log").ok
    assert check(LOGS["read-went-back"], "log", at_least_once=True).ok
    assert check(LOGS["duplicated-record"], "log", at_least_once=True).ok


def test_fresh_reads_find_what_was_acknowledged_before_them() -> None:
    appended = [(0, A, "a", 0), (0, A, "b", 1)]
    for rest in ([(1, R, 0, [])], [(1, R, 0, [[0, "a"]]), (1, R, 1, [])]):
        late = rows_of(*appended, *rest)
        assert decide(late, "log").ok
        verdict = decide(late, "log", fresh=True)
        assert (verdict.status, verdict.anomaly) == ("violated", "stale-read")
        assert [op.f for op in verdict.witness] == [A, R]
    for rest in ([(1, R, 2, [])], [(1, R, 0, [[0, "a"]])], [(1, R, None, [])]):
        assert decide(rows_of(*appended, *rest), "log", fresh=True).ok
    assert decide(rows_of((1, R, 0, []), *appended), "log", fresh=True).ok
    begun, found_nothing = (0, "invoke", A, None, "a"), (1, "ok", R, None, [])
    reads = (1, "invoke", R, None, 0)
    assert decide(history(begun, reads, (0, "ok", A, None, 0), found_nothing), "log", fresh=True).ok
    assert decide(history(begun, (0, "info", A, None, None), reads, found_nothing), "log", fresh=True).ok


def test_a_log_of_repeated_records_is_inconclusive_and_others_are_refused() -> None:
    assert check(rows_of((0, A, "a", 0), (0, A, "a", 1)), "log").status == "inconclusive"
    for row in [(0, "push", 1, None), (0, A, "a", "first"), (1, R, "here", []), (1, R, 0, [1]), (1, R, 0, 5)]:
        with pytest.raises(InvalidArgument, match="record 1"):
            check(rows_of(row), "log")


def a_log(fault: str = "", chance: float = 0.1) -> tuple[Callable[[Random], Any], Callable[..., Any]]:
    fresh = itertools.count()
    records: list[int | None] = []
    broken = Random(4)

    def apply(f: str, key: Any, argument: Any) -> tuple[bool, Any]:
        wrong = broken.random() < chance
        if f == A:
            if fault == "unsynced" and wrong and records:
                records.pop()  # a crash that lost the last record, which was acknowledged
            records.append(argument)
            if fault == "retried" and wrong:
                records.append(argument)
            place = len(records) - 1
            if fault == "swapped" and wrong and place:
                records[place], records[place - 1] = records[place - 1], records[place]
            return True, records.index(argument)
        seen = [[offset, value] for offset, value in enumerate(records) if offset >= argument]
        if fault == "skips" and wrong and len(seen) > 2:
            del seen[1]
        return True, seen

    def draw(random: Random) -> tuple[str, Any, Any]:
        return (A, None, next(fresh)) if random.random() < 0.5 else (R, None, random.randrange(4))

    return draw, apply


@pytest.mark.parametrize("seed", range(30))
def test_a_right_log_passes(seed: int) -> None:
    verdict = check(simulate(Random(seed), *a_log(), operations=60, unknown=0.1), "log", fresh=True)
    assert verdict.ok, str(verdict)


@pytest.mark.parametrize(
    ("fault", "anomalies"),
    [
        ("unsynced", {"inconsistent-offset", "duplicated-record"}),
        ("retried", {"duplicated-record"}),
        ("swapped", {"inconsistent-offset", "duplicated-record", "reordered-records"}),
        ("skips", {"lost-record"}),
    ],
)
def test_broken_logs_are_caught(fault: str, anomalies: set[str]) -> None:
    found = [check(simulate(Random(seed), *a_log(fault), operations=80), "log").anomaly for seed in range(20)]
    assert set(found) <= anomalies | {""}
    assert found.count("") <= 3
