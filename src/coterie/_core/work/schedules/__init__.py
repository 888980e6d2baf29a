"""Schedules: functions that run at set times, once in the whole cluster."""

from .block import ScheduleBlock
from .cron import Cron, Every
from .machine import Run, SchedulePolicy, TickStatus
from .schedule import Schedule, Tick
from .stored import Schedules, StoredSchedule

__all__ = [
    "Cron",
    "Every",
    "Run",
    "Schedule",
    "ScheduleBlock",
    "SchedulePolicy",
    "Schedules",
    "StoredSchedule",
    "Tick",
    "TickStatus",
]
