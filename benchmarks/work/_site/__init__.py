"""A Django project with an empty task and a slow one, which `_deployment.py` runs.

SITE_SYSTEM says what sends and runs the task, and SITE_BROKER is the URL of Celery's broker.
"""

import os
import time
from functools import cache


@cache
def _waits_file() -> int:
    return os.open(os.environ["SITE_WAITS"], os.O_WRONLY | os.O_APPEND)


def job(sent: float) -> None:
    """Record how long ago the task was sent."""
    os.write(_waits_file(), b"%f\n" % (time.time() - sent))


def slow_job(sent: float) -> None:
    """Do the same, and then sleep for 50 ms."""
    job(sent)
    time.sleep(0.05)
