"""Schedules: functions that run at set times, once in the whole cluster."""

from .block import ScheduleBlock
from .cron import Cron, Every
from .functions import Tick
from .policy import SchedulePolicy, TickRecord, TickStatus
from .schedule import Schedule
from .stored import Schedules, StoredSchedule

__all__ = [
    "Cron",
    "Every",
    "Schedule",
    "ScheduleBlock",
    "SchedulePolicy",
    "Schedules",
    "StoredSchedule",
    "Tick",
    "TickRecord",
    "TickStatus",
]
