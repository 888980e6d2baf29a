"""Schedules: functions that run at set times, once in the whole cluster."""

from .block import ScheduleBlock
from .cron import Cron, Every
from .machine import JobPolicy, Run, RunStatus
from .schedule import Job, Tick

__all__ = ["Cron", "Every", "Job", "JobPolicy", "Run", "RunStatus", "ScheduleBlock", "Tick"]
