"""Describe a schedule in English, for people who do not read cron expressions every day."""

import re
from functools import lru_cache

lazy from cronsim import CronSim

from ..ranges import DAY_S
from .cron import Cron, Every, Timing

_SUFFIXES = {"1": "st", "2": "nd", "3": "rd"}
_UNITS = ((86400, "day"), (3600, "hour"), (60, "minute"), (1, "second"))


def in_words(timing: Timing) -> str:
    """Describe `timing` in English."""
    if isinstance(timing, Every):
        return _every(timing.seconds)
    if isinstance(timing, Cron):
        return _cron(timing)
    return str(timing)


def _every(seconds: float) -> str:
    for size, unit in _UNITS:
        count = seconds / size
        if count == int(count):
            return f"every {unit}" if count == 1 else f"every {count:.0f} {unit}s"
    return f"every {seconds:.6g} seconds"


@lru_cache(maxsize=1024)
def _cron(cron: Cron) -> str:
    minute, hour, day, month, weekday = cron.fields
    weekday = weekday.removeprefix("+")
    either_suffices = not (cron.needs_both_days or day.startswith("*") or weekday.startswith("*"))
    if either_suffices and (_is_daily(day, "*") or _is_daily("*", weekday)):
        # cronsim would describe only the other field, as if `* * 1-31 * 0` ran only on Sundays.
        day = weekday = "*"
    if cron.needs_both_days and "*" not in (day, weekday):  # cronsim would say that either suffices.
        words = CronSim(f"{minute} {hour} {day} {month} *", cron.at(0)).explain()
        words += ", but only " + CronSim(f"0 0 * * {weekday}", cron.at(0)).explain().removeprefix("At 00:00 ")
    else:
        words = CronSim(f"{minute} {hour} {day} {month} {weekday}", cron.at(0)).explain()
    # The day `*/15` is the 1st, the 16th and the 31st, which "every 15th day of month" does not say.
    words = re.sub(r"(every \w+ day of month)(?! from)", r"\1 from 1 through 31", words)
    words = re.sub(r"(every \w+ month)(?! from)", r"\1 from January", words)
    words = re.sub(r"(every \w+ day of week)(?! from)", r"\1 from Sunday", words)
    # cronsim writes "21th".
    words = re.sub(r"(?<=[2-5])([123])th", lambda found: found[1] + _SUFFIXES[found[1]], words)
    return f"{words[0].lower()}{words[1:]}, {cron.zone}"


def _is_daily(day: str, weekday: str) -> bool:
    """Return whether these day fields match every day of a year."""
    noon = Cron(f"0 12 {day} * {weekday}")
    return all(noon.next_after(number * DAY_S) < (number + 1) * DAY_S for number in range(365))
