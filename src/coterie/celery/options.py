"""Refuses the options of Celery that cannot work with Coterie as the broker."""

from collections.abc import Iterator
from typing import Any

import billiard
from kombu.common import Broadcast

from coterie.errors import InvalidConfiguration


def is_coterie_url(url: object) -> bool:
    """Return whether a broker URL leads to Coterie."""
    return str(url).startswith(("coterie://", "coterie+"))


def engine_in(url: object) -> str:
    """Return the engine in a broker URL such as `coterie+postgresql://...`, or an empty string."""
    scheme, _, engine = str(url).partition("+")
    if scheme != "coterie":
        return ""
    return engine


def check_worker(worker: Any) -> None:
    """Raise `InvalidConfiguration` if a worker's pool or its Celery app uses an unsupported option."""
    refused = []
    if "eventlet" in worker.pool_cls.__module__:
        refused.append("the eventlet pool: use gevent or threads")
    if worker.pool_start_method != "fork":
        refused.append('worker_pool_start_method, which has to be "fork"')
    elif worker.pool_cls.__module__.endswith(".prefork") and billiard.get_start_method() != "fork":
        refused.append("the default pool, prefork, which cannot fork on macOS: pass --pool threads")
    check_options(worker.app, *refused)


def check_options(celery: Any, *also_refused: str) -> None:
    """Raise `InvalidConfiguration`, naming each unsupported option."""
    refused = [*also_refused, *_refused(celery)]
    if refused:
        raise InvalidConfiguration(
            f"these options of the Celery app {celery.main!r} do not work on Coterie: {'; '.join(refused)}"
        )


def _refused(celery: Any) -> Iterator[str]:
    conf = celery.conf
    if not is_coterie_url(conf.broker_read_url):
        yield 'broker_url, which has to be "coterie://"'
    if str(conf.result_backend).startswith("rpc"):
        yield "result_backend, because rpc:// needs a broker's queues: use Redis or a database"
    if is_coterie_url(conf.result_backend):
        yield "result_backend, because Coterie is only the broker: use Redis or a database"
    if conf.task_protocol != 2:
        yield "task_protocol, which has to be 2"
    if conf.worker_direct:
        yield "worker_direct: give the worker a queue of its own with -Q"
    if any(isinstance(queue, Broadcast) for queue in conf.task_queues or ()):
        yield "task_queues, because only one worker would run a task in a Broadcast queue"
    for task in celery.tasks.values():
        if task.Strategy != "celery.worker.strategy:default":
            yield f"Strategy of the task {task.name}"
