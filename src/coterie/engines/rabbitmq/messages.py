"""How the keys and headers of events map to the messages of AMQP 0-9-1. No I/O."""

import hashlib
from datetime import datetime
from typing import Any

import msgspec
from aiormq import spec
lazy from pamqp.common import FieldTable

from coterie.engines.api import QueueMessage, Record, as_bytes, as_text

_PROPERTIES = {
    "content-type": "content_type",
    "content-encoding": "content_encoding",
    "amqp-correlation-id": "correlation_id",
    "amqp-reply-to": "reply_to",
    "amqp-type": "message_type",
    "amqp-app-id": "app_id",
}
"""Maps the event headers that are sent as AMQP message properties to the names of those properties."""
_PERSISTENT = 2
_MAX_PROPERTY_BYTES = 255


def shortened(text: str) -> str:
    """Return `text`, or its hash if it is too long for AMQP. An error would block the outbox."""
    data = text.encode()
    if len(data) <= _MAX_PROPERTY_BYTES:
        return text
    return hashlib.sha256(data).hexdigest()


def outgoing(message: QueueMessage, key_header: str) -> spec.Basic.Properties:
    """Return the properties with which a message is published."""
    headers: FieldTable = {}
    properties: dict[str, Any] = {}
    for name, text in message.record.headers:
        data = as_bytes(text)
        if name.lower() in _PROPERTIES and len(text.encode()) <= _MAX_PROPERTY_BYTES:
            properties[_PROPERTIES[name.lower()]] = text
        else:
            headers[shortened(name)] = text if data == text.encode() else bytearray(data)
    if message.record.key and key_header:
        headers[key_header] = message.record.key
    return spec.Basic.Properties(
        delivery_mode=_PERSISTENT, message_id=shortened(message.id), headers=headers, **properties
    )


def incoming(
    body: bytes, properties: spec.Basic.Properties, routing_key: str, key_header: str
) -> QueueMessage:
    """Return a delivered message. Its key is in `key_header`, or is the routing key if that is empty."""
    headers = {name: _text(value) for name, value in (properties.headers or {}).items()}
    key = headers.pop(key_header, "") if key_header else _text(routing_key)
    for name, attribute in _PROPERTIES.items():
        value = getattr(properties, attribute)
        if value:
            headers[name] = _text(value)
    headers["amqp-routing-key"] = routing_key
    return QueueMessage(Record(body, key, tuple(headers.items())), properties.message_id or "")


def _text(value: object) -> str:
    """Return a value of a header as text: numbers, lists and tables as JSON."""
    if isinstance(value, str):
        return as_text(value.encode())
    if isinstance(value, (bytes, bytearray)):
        return as_text(bytes(value))
    if isinstance(value, datetime):
        return value.isoformat()
    return msgspec.json.encode(value).decode()
