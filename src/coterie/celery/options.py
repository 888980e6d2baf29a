"""Checks for Celery options that a node rejects or ignores. Celery's own code honours all other options."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

from celery import beat
from celery.app.defaults import DEFAULTS
from kombu.common import Broadcast

from coterie.errors import InvalidConfiguration

from .beat import scheduler_class

__all__ = ["check_options", "log_ignored_options"]

_log = logging.getLogger("coterie.celery")

_TUNING = ("broker_", "worker_", "event_", "control_", "task_send_sent_event", "beat_schedule_filename")
_HONOURED = {"broker_url", "worker_pool", "worker_disable_rate_limits", "worker_deduplicate_successful_tasks"}


def check_options(celery: Any) -> None:
    """Raise `InvalidConfiguration`, naming each unsupported option that would change what tasks do."""
    if refused := [*_refused(celery)]:
        raise InvalidConfiguration(
            f"these options of the Celery app {celery.main!r} do not work on Coterie: {'; '.join(refused)}"
        )


def _refused(celery: Any) -> Iterator[str]:
    conf = celery.conf
    if not str(conf.broker_write_url).startswith("coterie://"):
        yield 'broker_url, which has to be "coterie://"'
    if str(conf.result_backend).startswith("rpc"):
        yield "result_backend, because rpc:// needs a broker's queues: use Redis or a database"
    if conf.task_protocol != 2:
        yield "task_protocol, which has to be 2"
    if conf.worker_direct:
        yield "worker_direct: give the node a queue of its own with --queues"
    if any(isinstance(queue, Broadcast) for queue in conf.task_queues or ()):
        yield "task_queues, because only one node would run a task in a Broadcast queue"
    if celery.steps["consumer"]:
        yield 'steps["consumer"], because a node consumes only tasks'
    if scheduler_class(celery).tick is not beat.Scheduler.tick:
        yield "beat_scheduler, because it has a tick() of its own: run that with `celery beat`"
    for task in celery.tasks.values():
        if task.Strategy != "celery.worker.strategy:default":
            yield f"Strategy of the task {task.name}"


def log_ignored_options(celery: Any) -> None:
    """Warn about options that the project has set, but that only tune Celery's own broker or pool."""
    tuning = (name for name in DEFAULTS if name.startswith(_TUNING) and name not in _HONOURED)
    ignored = [name for name in tuning if celery.conf[name] not in (DEFAULTS[name], None)]
    ignored = [name for name in ignored if celery.conf[name] != celery.conf.broker_url]
    if "lowest_priority_first" in celery.conf.broker_transport_options:
        ignored.remove("broker_transport_options")
    if ignored := ignored + ['steps["worker"]'] * bool(celery.steps["worker"]):
        _log.warning(
            "these options only tune Celery's broker or pool, and have no effect: %s", ", ".join(ignored)
        )
