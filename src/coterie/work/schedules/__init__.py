"""Schedules: functions that run at set times, once in the whole cluster."""
