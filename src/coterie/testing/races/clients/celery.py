"""The hook for Celery tasks that run eagerly."""

import copy
from collections.abc import Callable
from typing import Any

from ..session import Session


def on_eager_task(
    task: Any, session: Session, original: Callable[..., Any], /, *args: object, **options: object
) -> object:
    """Intercept `Task.apply`."""

    def run() -> object:
        result = original(task, *copy.deepcopy(args), **options)
        return result.get(disable_sync_subtasks=False)

    subject = f"task {task.name}"
    if session.wants(subject):
        session.try_call(subject, run)
    return original(task, *args, **options)
