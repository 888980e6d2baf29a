"""Runs an existing Celery project on Coterie, which replaces Celery's broker, worker and beat.

Celery stays installed, and the project continues to use it as a client library. A kombu transport turns each
message into a run of a Coterie task with the same name (`transport`, `messages`). A node passes the message
to Celery's own tracer, which calls hooks and signals, follows the canvas, and stores the result (`consumer`,
`execution`). Celery's behaviour is therefore preserved by running Celery's code rather than by imitating it.

Start reading at `worker`, which defines `CeleryWorker`.
"""

try:
    from .consumer import CeleryTaskError
    from .messages import CeleryMessage
    from .worker import CeleryWorker
except ModuleNotFoundError as _error:
    if _error.name not in {"billiard", "celery", "kombu"}:
        raise
    raise ModuleNotFoundError(f"{_error}: pip install 'coterie[celery]'", name=_error.name) from _error

__all__ = ["CeleryMessage", "CeleryTaskError", "CeleryWorker"]
