"""Coterie underneath Celery: its broker, its worker and its beat. docs/celery.md is the guide.

Celery stays installed, and the project goes on using it as a client library. A transport for kombu turns each
message into a run of a task with the same name (`transport`, `messages`). A node hands that message to
Celery's own tracer, which calls hooks and signals, follows the canvas, and stores the result (`consumer`,
`execution`). So Celery's behaviour is kept by running Celery's code, and not by imitating it.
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
