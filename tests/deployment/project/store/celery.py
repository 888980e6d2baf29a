"""The project's Celery app."""

import os
from pathlib import Path

from celery import Celery
from celery.schedules import schedule

app = Celery("store")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()


class WhenTheTestSays(schedule):
    """Is due once each time that the test creates the file `due`."""

    def is_due(self, last_run_at):
        due = Path(os.environ["ORACLE"], "due")
        due.with_name("beat-is-ticking").touch()
        is_due = due.exists()
        if is_due:
            due.unlink()
        return is_due, 0.2


app.conf.beat_schedule = {
    "digest": {"task": "store.tasks.mail", "args": ["digest"], "schedule": WhenTheTestSays(1)}
}
