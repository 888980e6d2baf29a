"""Celery's remote control: `ping`, `inspect` and `revoke`.

A revocation is stored in the engine, so it also applies to nodes that start later. Every other command is a
request to the nodes that are currently running.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from billiard.exceptions import Terminated
from celery.utils.functional import maybe_list
from celery.worker.control import Panel
from kombu.matcher import match
from kombu.utils import json

from coterie._core.concurrency.synchronous.plain import in_thread
from coterie.errors import Unsupported

from .consumer import CeleryConsumer
from .messages import revocations_of, revoked_by

__all__ = ["check_supported", "reply_to"]

_REVOKING = {"revoke", "revoke_by_stamped_headers"}
_HANDLED_BY_CELERY = {"ping", "registered", "conf", "report", "clock", "revoked"}
"""The commands that Celery's own handlers can answer without a Celery worker."""


def _requests(consumer: CeleryConsumer, *, safe: bool = False) -> list[dict[str, Any]]:
    return [
        each.delivery.request(consumer.app).info(safe=safe) | {"time_start": each.began}
        for each in tuple(consumer.active)
    ]


def _query_task(consumer: CeleryConsumer, ids: list[str]) -> dict[str, object]:
    return {each["id"]: ["active", each] for each in _requests(consumer) if each["id"] in maybe_list(ids)}


def _stats(consumer: CeleryConsumer) -> dict[str, object]:
    return {
        "pid": os.getpid(),
        "uptime": round(consumer.runtime.ports.clock.time() - consumer.began),
        "total": dict(consumer.total),
        "pool": {"max-concurrency": consumer.runtime.config.worker_count},
    }


def _active_queues(consumer: CeleryConsumer) -> list[dict[str, str]]:
    return [{"name": name} for name in consumer.runtime.config.queue_names or consumer.broker.queues]


_INSPECTING: dict[str, Callable[..., object]] = {
    "active": _requests,
    "query_task": _query_task,
    "stats": _stats,
    "active_queues": _active_queues,
    "reserved": lambda *_, **__: [],  # A node claims a task only when it can start it.
    "scheduled": lambda *_, **__: [],
}


def check_supported(method: str) -> None:
    """Raise `Unsupported` for a command that only a Celery worker understands."""
    is_built_in = getattr(Panel.data.get(method), "__module__", "").startswith("celery.")
    if is_built_in and method not in {*_REVOKING, *_HANDLED_BY_CELERY, *_INSPECTING}:
        raise Unsupported(f"nodes do not take Celery's command {method!r}", hint="see `coterie --help`")


async def reply_to(consumer: CeleryConsumer, text: str) -> str:
    """Handle a `COMMAND` request on a node, and return the reply as JSON."""
    command, hostname = json.loads(text), consumer.hostname
    method, arguments = command["method"], command["arguments"]
    if hostname not in (command.get("destination") or [hostname]):
        return ""
    if command.get("pattern") and not match(hostname, command["pattern"], command.get("matcher")):
        return ""
    reply: object = {"ok": "revoked"}
    if method in _REVOKING:
        for each in consumer.active if arguments.get("terminate") else ():
            if set(revocations_of(each.delivery.message)).intersection(revoked_by(command)):
                each.kill(Terminated(arguments.get("signal")))
    else:
        reply = await in_thread(_inspect, consumer, method, arguments)
    return str(json.dumps({hostname: reply}))


def _inspect(consumer: CeleryConsumer, method: str, arguments: dict[str, Any]) -> object:
    try:
        if method in _INSPECTING:
            return _INSPECTING[method](consumer, **arguments)
        return Panel.data[method](SimpleNamespace(app=consumer.app, hostname=consumer.hostname), **arguments)
    except Exception as error:  # noqa: BLE001 - Celery replies with it as well
        return {"error": repr(error)}
