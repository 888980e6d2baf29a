"""Schedules: functions that run at set times, once in the whole cluster."""

from .block import ScheduleBlock
from .cron import Cron, Every
from .schedule import Schedule, Tick
from .machine import Run, RunStatus, SchedulePolicy
from .stored import Schedules, StoredSchedule

__all__ = [
    "Cron",
    "Every",
    "Schedule",
    "Run",
    "RunStatus",
    "ScheduleBlock",
    "SchedulePolicy",
    "Schedules",
    "StoredSchedule",
    "Tick",
]
