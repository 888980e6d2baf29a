"""Schedules: functions that run at set times, once in the whole cluster."""

from .block import ScheduleBlock
from .cron import Cron, Every
from .job import Job, Tick
from .machine import JobPolicy, Run, RunStatus
from .stored import Schedules, StoredJob

__all__ = [
    "Cron",
    "Every",
    "Job",
    "JobPolicy",
    "Run",
    "RunStatus",
    "ScheduleBlock",
    "Schedules",
    "StoredJob",
    "Tick",
]
