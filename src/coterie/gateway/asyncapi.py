"""The topics as an AsyncAPI 3.0 document: https://www.asyncapi.com/docs/reference/specification/v3.0.0."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlsplit

from ..events import Subscription, Topic
from ..ports.codec.schemas import Schema, Schemas
from .backend import Backend
from .config import GatewayConfig
from .exchange import TOPICS
from .topics import PARAMETERS

__all__ = ["asyncapi"]

Json = dict[str, Any]

_TEXT = {"type": "string"}


def asyncapi(backend: Backend, config: GatewayConfig, root: str = "") -> Json:
    """Return the document as plain JSON values. `root` is the path under which the gateway is mounted."""
    schemas = Schemas(topic.type for topic in backend.topics.values())
    channels: Json = {}
    for name, topic in backend.topics.items():
        payload = _draft_7(schemas.of(topic.type))
        channels[name] = _channel(backend.app_name, topic, payload)
        if name in config.topics:
            channels[f"{name}.browsers"] = _browser_channel(f"{root}{TOPICS}{name}", payload)
    operations = {f"send.{name}": _operation("send", name) for name in channels}
    for each in backend.subscriptions.values():
        if each.topic.name in backend.topics:
            operation = _operation("receive", each.topic.name) | {"summary": _summary(each)}
            operations[f"receive.{each.topic.name}.{each.group}"] = operation
    app = backend.app_name
    return {
        "asyncapi": "3.0.0",
        "info": {"title": app, "version": "1", "description": f"The events of {app}."},
        "channels": channels,
        "operations": operations,
        "components": {"schemas": {name: _draft_7(each) for name, each in schemas.components.items()}},
    }


def _channel(app: str, topic: Topic[Any], payload: Schema) -> Json:
    if topic.at:  # The rest of the URL may hold a password.
        url = urlsplit(topic.at)
        address, description = url.path.strip("/"), f"An external topic on {url.scheme}."
    else:
        address = f"{app}.{topic.name}"
        description = f"Partitions: {topic.partitions}. Retention: {topic.retention_s / 3600:g} hours."
    message = {"name": topic.name, "contentType": topic.format.content_type, "payload": payload}
    return {"address": address, "description": description, "messages": {"event": message}}


def _browser_channel(path: str, value: Schema) -> Json:
    def message(kind: str, summary: str, **fields: Schema) -> Json:
        properties = {"type": {"const": kind}, "id": _TEXT, **fields}
        payload = {"type": "object", "properties": properties, "required": ["type", *fields]}
        return {kind: {"summary": summary, "contentType": "application/json", "payload": payload}}

    query = {name: {**_TEXT, "description": text} for name, text in PARAMETERS.items()}
    return {
        "address": path,
        "description": "A WebSocket of the gateway. A plain GET returns server-sent events.",
        "bindings": {"ws": {"method": "GET", "query": {"type": "object", "properties": query}}},
        "messages": {
            **message(
                "message",
                "An event. With causal maps, `seen` has the session of its publisher.",
                key=_TEXT,
                time={**_TEXT, "format": "date-time"},
                value=value,
            ),
            **message("heartbeat", "Sent first, and while there are no events."),
            **message("gap", "The client misses some events.", reason=_TEXT),
            **message("error", "Why the stream ends.", problem={"type": "object"}),
        },
    }


def _operation(action: str, channel: str) -> Json:
    return {"action": action, "channel": {"$ref": f"#/channels/{channel}"}}


def _summary(subscription: Subscription[Any]) -> str:
    promise = "at least once" if subscription.transaction is None else "with its effects exactly once"
    return f"The group {subscription.group} handles each event {promise}."


def _draft_7(schema: Any) -> Any:
    """Return a JSON Schema 2020-12, as OpenAPI has it, in the older dialect of AsyncAPI."""
    if isinstance(schema, list):
        return [_draft_7(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    found = {name: _draft_7(value) for name, value in schema.items()}
    if isinstance(found.get("prefixItems"), list):
        found["additionalItems"], found["items"] = found.get("items", True), found.pop("prefixItems")
    if isinstance(found.get("discriminator"), dict) and "propertyName" in found["discriminator"]:
        found["discriminator"] = found["discriminator"]["propertyName"]
    return found
