"""Opens a topic of other programs on NATS."""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, urlencode, urlsplit

from ...errors import InvalidConfiguration
from ...ports.entropy import Entropy
from .config import NatsConfig
from .durable import DurableConsumer
from .external_subject import NatsSubject

__all__ = ["open_topic"]


def open_topic(url: str, *, entropy: Entropy) -> NatsSubject | DurableConsumer:
    """Return the subject that the path of `url` names, or the consumer that `?consumer=` names."""
    parts = urlsplit(url)
    subject = parts.path.strip("/")
    if not subject or "/" in subject or "*" in subject or ">" in subject:
        raise InvalidConfiguration("the URL names no subject", hint="write nats://host:4222/shop.clicks")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    consumer = options.pop("consumer", None)
    if consumer is not None and not re.fullmatch(r"[^\s.*>/\\]+", consumer):
        raise InvalidConfiguration(f"{consumer!r} cannot be the name of a consumer")
    config = NatsConfig.from_url(parts._replace(path="", query=urlencode(options)).geturl())
    opened = NatsSubject(config, subject, entropy)
    return opened if consumer is None else DurableConsumer(opened, consumer)
