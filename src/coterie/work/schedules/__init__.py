"""Schedules: functions that run at set times, once in the whole cluster."""

from .block import ScheduleBlock
from .cron import Cron, Every
from .job import Job, Tick
from .machine import Run, RunStatus, SchedulePolicy
from .stored import Schedules, StoredJob

__all__ = [
    "Cron",
    "Every",
    "Job",
    "Run",
    "RunStatus",
    "ScheduleBlock",
    "SchedulePolicy",
    "Schedules",
    "StoredJob",
    "Tick",
]
