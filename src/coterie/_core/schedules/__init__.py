"""Schedules: functions and workflows that run at set times, once in the whole cluster.

A *tick* is a time at which a schedule is due, either at a fixed interval or by a cron expression. Each tick
starts at most one run. A scheduled function is wrapped in an internal task, so the ordinary machinery for
runs provides its retries and its crash recovery.

There is no scheduler process and no leader. Each schedule has one record in the Store, and the nodes compete
to advance it. One conditional commit both updates the record and starts the run, so a crash cannot separate
the two, and only one node wins each tick.

Start with `policy.py`, which makes the decisions, and `runner.py`, which commits them. `schedule.py` has the
handle that applications use, and `stored.py` the schedules that are added at run time.
"""

from .cron import Cron, Every
from .functions import Tick
from .policy import SchedulePolicy, TickRecord, TickStatus
from .schedule import Schedule
from .stored import Schedules, StoredSchedule

__all__ = [
    "Cron",
    "Every",
    "Schedule",
    "SchedulePolicy",
    "Schedules",
    "StoredSchedule",
    "Tick",
    "TickRecord",
    "TickStatus",
]
