"""No checker says ok of a history that does not show it."""

from typing import Any

import pytest
from simulated import done, history

from coterie.errors import InvalidArgument
from coterie.testing.history import MODELS, History, HistoryRecord, check, merge_histories

CHANGES = {
    "register": ("write", 1, None),
    "map": ("put", 1, None),
    "set": ("add", 1, None),
    "log": ("append", 1, 0),
    "mutex": ("release", None, None),
    "append": ("txn", [["append", "x", 1]], [["append", "x", 1]]),
    "bank": ("transfer", {"from": "a", "to": "b", "amount": 1}, None),
    "causal": ("write", 1, None),
    "convergence": ("write", 1, None),
    "workflow": ("run", ["a"], "done"),
    "topic": ("publish", [1], None),
}
READS = {
    "set": ("read", None, []),
    "log": ("read", None, []),
    "mutex": ("release", None, None),
    "append": ("txn", [["r", "x", None]], [["r", "x", []]]),
    "bank": ("read", None, {"a": 5}),
    "workflow": ("read", None, {"did": [], "calls": []}),
    "topic": ("drain", None, []),
}


@pytest.mark.parametrize("model", MODELS)
def test_without_a_read_or_without_a_change_nothing_is_decided(model: str) -> None:
    assert check([], model).status == "inconclusive"
    f, argument, result = CHANGES[model]
    if model != "mutex":  # A release without an acquisition is wrong.
        assert check(done((0, f, "x", argument, result)), model).status == "inconclusive"
    failed = [(0, "invoke", f, "x", argument), (0, "fail", f, "x", None)]
    f, argument, result = READS.get(model, ("read", None, None))
    reads = [
        row
        for process in (1, 2)
        for row in ((process, "invoke", f, "x", argument), (process, "ok", f, "x", result))
    ]
    if model != "mutex":
        assert check(history(*failed, *reads), model).status == "inconclusive"


def test_reads_that_see_an_unknown_write_count_as_evidence() -> None:
    begun = [
        (0, "invoke", "write", "x", 1),
        (0, "info", "write", "x", None),
        (1, "invoke", "read", "x", None),
    ]
    assert check(history(*begun, (1, "ok", "read", "x", 1)), "register").ok
    assert check(history(*begun, (1, "ok", "read", "x", None)), "register").status == "inconclusive"


@pytest.mark.parametrize(
    ("model", "row"),
    [
        ("register", (0, "write", "x", 1, False)),
        ("topic", (0, "publish", "x", [1], False)),
        ("bank", (0, "transfer", None, {"from": "a", "to": "b", "amount": 1}, False)),
        ("register", (0, "cas", "x", [1, 2], 17)),
    ],
)
def test_a_result_that_may_mean_failure_is_refused(model: str, row: tuple[Any, ...]) -> None:
    with pytest.raises(InvalidArgument, match="record 1"):
        check(done(row), model)


@pytest.mark.ci
@pytest.mark.parametrize("repeated", [False, True])
def test_a_compare_and_set_that_returns_false_counts_as_not_applied(repeated: bool) -> None:
    def then(expected: int, read: int) -> History:
        rows = [(0, "write", "x", 1, None)] * (1 + repeated)
        return done(*rows, (1, "cas", "x", [expected, 6], False), (2, "read", "x", None, read))

    assert check(then(5, 1), "register").ok
    assert check(then(5, 6), "register").anomaly == "aborted-read"
    assert check(then(1, 6), "register").anomaly == "aborted-read"
    assert check(then(1, 1), "register").anomaly == "not-linearizable", "it found the value that it expected"


def test_a_refused_compare_and_set_may_have_met_an_unobserved_write() -> None:
    rows = [
        (0, "invoke", "write", "x", 1),
        (0, "ok", "write", "x", None),
        (1, "invoke", "write", "x", 2),
        (1, "info", "write", "x", None),
        (2, "invoke", "cas", "x", [1, 3]),
        (2, "ok", "cas", "x", False),
    ]
    assert check(history(*rows), "register").ok
    assert check(history(*rows[:2], *rows[4:]), "register").anomaly == "not-linearizable"


def test_fencing_is_not_judged_without_tokens() -> None:
    taken = done((0, "acquire", None, None, None), (1, "acquire", None, None, None))
    assert check(taken, "mutex", mode="fenced").status == "inconclusive"


def test_tokens_say_who_held_a_lock_first() -> None:
    rows = [
        (1, "invoke", "acquire", None, None),
        (2, "invoke", "acquire", None, None),
        (1, "ok", "acquire", None, 2),
        (1, "invoke", "release", None, None),
        (1, "ok", "release", None, None),
        (2, "ok", "acquire", None, 1),
    ]
    assert check(history(*rows), "mutex").anomaly == "two-holders"
    assert check(history(*rows[:2], rows[5], rows[2]), "mutex").anomaly == "two-holders"
    released = [(2, "invoke", "release", None, None), (2, "ok", "release", None, None)]
    assert check(history(*rows[:2], rows[5], *released, *rows[2:5]), "mutex").ok


def test_holders_are_seen_whatever_has_timed_out_before() -> None:
    lost = [
        (process, type_, f, None, None)
        for f in ("acquire", "release")
        for process in (1, 2)
        for type_ in ("invoke", "info")
    ]
    taken = [(process, type_, "acquire", None, None) for process in (1, 2) for type_ in ("invoke", "ok")]
    assert check(history(*lost[:4], *taken), "mutex").anomaly == "two-holders"
    assert check(history(*lost, *taken), "mutex").ok, "the release of process 1 may come late"


def test_a_lost_record_is_seen_without_offsets() -> None:
    def read(*pairs: list[Any], fresh: bool = False) -> str:
        rows = [(0, "append", "x", value, None) for value in "abc"]
        return check(done(*rows, (1, "read", "x", 0, list(pairs))), "log", fresh=fresh).anomaly

    assert read([0, "a"], [1, "c"]) == "lost-record"
    assert read([0, "a"], [2, "c"]) == "lost-record", "the reader passed over the only place of b"
    assert read([1, "b"], [2, "c"]) == "lost-record"
    assert not read([0, "a"], [1, "b"])
    assert not read([0, "a"], [1, "b"], [2, "c"])
    assert read(fresh=True) == "stale-read"
    two = [(0, "append", "x", value, None) for value in "abcd"]
    seeks = [
        (1, "read", "x", 0, [[0, "a"]]),
        (1, "seek", "x", None, None),
        (1, "read", "x", None, [[2, "d"]]),
    ]
    assert check(done(*two, *seeks), "log").anomaly == "lost-record", "two records have one place"


def clients(*answers: Any) -> list[list[HistoryRecord]]:
    """Each client writes, and reads back within the instant in which its write ended."""
    return [
        [
            HistoryRecord(process=process, type="invoke", f="write", key=process, value=1, time=0),
            HistoryRecord(process=process, type="ok", f="write", key=process, time=5),
            HistoryRecord(process=process, type="invoke", f="read", key=process, time=5),
            HistoryRecord(process=process, type="ok", f="read", key=process, value=answer, time=9),
        ]
        for process, answer in enumerate(answers)
    ]


def test_merging_keeps_the_order_of_each_process() -> None:
    assert check(merge_histories(*clients(1)), "register").ok
    assert check(merge_histories(*clients(None)), "register").anomaly == "stale-read"
    assert check(merge_histories(*clients(1, 1)), "register").ok
    one, other = clients(1, 1)
    elsewhere = [HistoryRecord(process=0, type=o.type, f=o.f, key=1, time=o.time) for o in one[2:]]
    assert check(merge_histories([*one[:2], *elsewhere], other), "register").ok, "what touches may overlap"
    timeless = [[HistoryRecord(process=p, type="invoke", f="read")] for p in (1, 2)]
    with pytest.raises(InvalidArgument, match="without times"):
        merge_histories(*timeless)
