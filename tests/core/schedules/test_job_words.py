"""A schedule in words: they are right, and tell schedules apart."""

import itertools

import pytest

from coterie._core.schedules import Cron, Every
from coterie._core.schedules.description import in_words


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (0.05, "every 0.05 seconds"),
        (1, "every second"),
        (90, "every 90 seconds"),
        (60, "every minute"),
        (5400, "every 90 minutes"),
        (7200, "every 2 hours"),
        (86400, "every day"),
        (7 * 86400, "every 7 days"),
    ],
)
def test_an_interval_is_described_in_words(seconds: float, words: str) -> None:
    assert in_words(Every(seconds)) == words


@pytest.mark.parametrize(
    ("expression", "words"),
    [
        ("0 3 * * *", "at 03:00 every day"),
        ("@daily", "at 00:00 every day"),
        ("* * * * ?", "every minute"),
        ("0 0 L * *", "at 00:00 on the last day of every month"),
        ("0 0 11,21,22 * *", "at 00:00 on the 11th, the 21st, and the 22nd day of month"),
        ("0 12 13 * fri", "at 12:00 on the 13th day of month and on Friday"),
        ("0 12 */15 * fri", "at 12:00 on every 15th day of month from 1 through 31 if it's on Friday"),
        ("0 12 13 * +fri", "at 12:00 on the 13th day of every month, but only on Friday"),
        ("0 12 * * +fri", "at 12:00 on Friday"),
        ("0 12 1 */5 *", "at 12:00 on the first day of every fifth month from January"),
        ("0 12 * * */2", "at 12:00 on every second day of week from Sunday"),
        ("0 12 1-31 * fri", "at 12:00 every day"),
        ("0 12 1/1 6 fri", "at 12:00 every day in June"),
        ("0 12 13 * 0-7", "at 12:00 every day"),
    ],
)
def test_a_cron_expression_is_described_in_words(expression: str, words: str) -> None:
    assert in_words(Cron(expression)) == f"{words}, UTC"
    assert in_words(Cron(expression, "Europe/Berlin")) == f"{words}, Europe/Berlin"


@pytest.mark.ci
def test_schedules_with_different_ticks_have_different_descriptions() -> None:
    fields = (
        ("*", "0", "*/15", "0,15", "1-5"),
        ("*", "3", "*/6", "8-10"),
        ("*", "1", "L", "1-31", "*/10"),
        ("*", "6-8"),
        ("*", "0", "1-5", "0-6", "0-7"),
    )
    known: dict[str, Cron] = {}
    for texts in itertools.product(*fields):
        cron = Cron(" ".join(texts))
        other = known.setdefault(in_words(cron), cron)
        assert ticks(cron) == ticks(other), f"{cron} and {other} are both {in_words(cron)!r}"
    assert len(known) > 400


def ticks(cron: Cron) -> list[float]:
    return [cron.next_after(start * 86400 * 61.3) for start in range(4)]
