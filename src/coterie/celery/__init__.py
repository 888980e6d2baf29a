"""Makes Coterie the broker of a Celery project, under Celery's own worker and beat.

    sender       `transport` turns each message into a run (`broker`, `messages`, `arguments`, `task`)
    worker       a `bootstep` starts a node as a child process, and passes that node's messages to Celery
    node         claims one run for each slot of the pool (`node`, `consumer`), and sends it over the `link`
    pool         tells the node when a task begins and ends (`tracing`), so that it can end the run

`receipts` let the next node know what became of a task if this one dies. Remote `control` and `events` travel
through the engine. Test clusters and the simulator have no worker, and run tasks on threads (`execution`).

Start reading at `worker`, which defines `CeleryWorker`.
"""

try:
    from .worker import CeleryWorker
except ModuleNotFoundError as _error:
    if _error.name not in {"billiard", "celery", "kombu"}:
        raise
    raise ModuleNotFoundError(f"{_error}: pip install 'coterie[celery]'", name=_error.name) from _error

__all__ = ["CeleryWorker"]
