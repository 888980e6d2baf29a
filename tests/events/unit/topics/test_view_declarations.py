"""Mistakes in the declaration of a view are refused with advice."""

from collections.abc import Callable
from typing import Any

import pytest

from coterie import App, CoterieError
from coterie.events import Join, Sliding, Topic, Tumbling, View
from coterie.events.views.operators import Cell, Input
from coterie.testing.review.compatibility import compare


def viewing(topic: str = "words", **options: Any) -> App:
    app = App("shop")
    options = {"key": str, "fold": lambda n, _: n + 1, "initial": 0} | options
    View(app, Topic(app, topic, str), into=app.map("counts", int), **options)
    return app


def joining(window: Any, right: str = "b") -> App:
    app = App("shop")
    topics = {name: Topic(app, name, str, key=str) for name in "ab"}
    Join(app, "pairs", topics["a"], topics[right], window=window, then=lambda *_: None)
    return app


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: viewing(key=None), "needs a key"),
        (lambda: viewing(at=str), "at= but no window"),
        (lambda: viewing(initial="0"), "int"),
        (lambda: viewing(version=0), "version of a view"),
        (lambda: viewing(window=60), r"Tumbling, Hopping, Sliding or"),
        (lambda: Tumbling(0), "seconds of a window"),
        (lambda: Tumbling(1, keep_s=float("inf")), "keep_s of a window"),
        (lambda: Sliding(1, late_s=float("nan")), "late_s of a window"),
        (lambda: Sliding(1, most=0), "most of a window must be between 1 and 10,000 events"),
        (lambda: joining(Tumbling(1)), "must be Sliding"),
        (lambda: joining(Sliding(1), right="a"), "with itself"),
    ],
)
def test_an_invalid_view_declaration_is_refused(declare: Callable[[], object], message: str) -> None:
    with pytest.raises(CoterieError, match=message):
        declare()


def test_a_join_refuses_more_events_than_it_may_buffer() -> None:
    join, cell = joining(Sliding(5, most=1)).declared(View)["pairs"]._operator, Cell()
    join.add(cell, [Input(0, "k", 0, 0, "k")], 0)
    with pytest.raises(CoterieError, match="already holds 1 events"):
        join.add(cell, [Input(0, "k", 0, 0, "k")], 0)


@pytest.mark.parametrize(
    ("change", "verdicts"),
    [
        ({"window": Sliding(5, late_s=9)}, []),
        ({"window": Sliding(6)}, ["breaks"]),
        ({"window": Tumbling(5)}, ["breaks"]),
        ({"version": 2}, ["compatible"]),
        ({"version": 2, "topic": "other"}, ["breaks"]),
    ],
)
def test_check_knows_which_changes_need_a_version(change: dict[str, Any], verdicts: list[str]) -> None:
    changes = compare(viewing(window=Sliding(5)), viewing(**change))
    assert [each.verdict for each in changes if each.what == "the view 'counts'"] == verdicts
