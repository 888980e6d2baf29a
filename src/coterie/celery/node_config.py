"""Derives the settings of a worker's node from the options of `celery worker`. Explicit settings win."""

import dataclasses
import os

import msgspec

from coterie import App, NodeConfig, Queue
from coterie._core.node.settings import resolve
from coterie._core.runs.queues import DEFAULT


class WorkerOptions(msgspec.Struct, frozen=True):
    """What the team has told a Celery worker. Queues have Coterie's names."""

    hostname: str
    concurrency: int
    queues: list[str]
    """The value of `-Q`."""
    excluded_queues: list[str]
    """The value of `-X`."""
    given: str
    """The options for the pool and the queues, as an operator would type them again."""
    is_solo: bool
    """Whether the worker runs tasks on its main thread, and so does nothing else meanwhile."""


def node_settings(app: App, worker: WorkerOptions) -> NodeConfig:
    """Return the configuration of a worker's node."""
    config, settings = resolve({}, os.environ, app=app)
    unset = {each.option.name for each in settings if each.source == "default"}
    if "http" in unset:  # Several workers on one machine would clash.
        config = dataclasses.replace(config, http="off")
    # Each thread and each process may hold a connection to the site's database.
    if "threads" in unset:
        config = dataclasses.replace(config, threads=min(config.threads, worker.concurrency))
    if "processes" in unset:
        config = dataclasses.replace(config, processes=min(config.worker_count, worker.concurrency))
    if "queues" in unset and (worker.queues or worker.excluded_queues):
        config = dataclasses.replace(config, queues=",".join(_selected_queues(app, worker)))
    return config


def _selected_queues(app: App, worker: WorkerOptions) -> list[str]:
    selected = app.declared(Queue).keys() - worker.excluded_queues
    if worker.queues:
        selected &= set(worker.queues)
    return sorted({DEFAULT, *selected})


def queues_left_out(app: App, config: NodeConfig, worker: WorkerOptions) -> list[str]:
    """Return the declared queues whose native runs the worker does not take."""
    if not config.queues:
        return []
    return sorted(app.declared(Queue).keys() - {*config.queue_names, *worker.queues})
