"""The pages that are not calls of services: the index, the OpenAPI document, health checks and metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from coterie.services import ServiceSpec
from ..kernel.telemetry import Family, render
from .access import Access
from coterie.services.http.backend import Backend
from .config import GatewayConfig
from .exchange import Exchange
from coterie.services.http.index import TEMPLATE, html_index, json_index
from coterie.services.http.openapi import openapi

__all__ = ["Page", "Pages"]

_MAX_ROOTS = 8


class Page(NamedTuple):
    """A response to GET."""

    status: int
    content_type: bytes
    body: bytes


class Pages:
    """The pages by their path."""

    def __init__(
        self,
        backend: Backend,
        services: Mapping[str, ServiceSpec],
        config: GatewayConfig,
        access: Access,
        collect: Callable[[], Iterable[Family]],
    ) -> None:
        self._backend = backend
        self._services = services
        self._config = config
        self._access = access
        self._collect = collect
        self._documents: dict[str, bytes] = {}
        self._pages: dict[str, Callable[[Exchange], Page]] = {
            "/": self._index,
            "/openapi.json": self._openapi,
            "/healthz": self._health,
            "/readyz": self._ready,
            "/metrics": self._metrics,
        }

    def __contains__(self, path: str) -> bool:
        return path in self._pages

    def __iter__(self) -> Iterator[str]:
        return iter(self._pages)

    def get(self, exchange: Exchange) -> Page:
        """Return the page at the exchange's path, which must be one."""
        return self._pages[exchange.path](exchange)

    def _index(self, exchange: Exchange) -> Page:
        exchange.extra.append((b"vary", b"accept"))
        if b"text/html" in exchange.headers.get(b"accept", b""):
            exchange.extra.append((b"content-security-policy", TEMPLATE.content_policy.encode()))
            return Page(
                200,
                b"text/html; charset=utf-8",
                html_index(self._backend, self._services, self._config, exchange.root),
            )
        return _json(json_index(self._backend, self._services, exchange.root))

    def _openapi(self, exchange: Exchange) -> Page:
        root = exchange.root
        if root not in self._documents:
            # An app is mounted under few root paths, so a small cache is enough.
            if len(self._documents) >= _MAX_ROOTS:
                self._documents.clear()
            self._documents[root] = msgspec.json.encode(
                openapi(self._backend, self._services, self._config, root)
            )
        return Page(200, b"application/json", self._documents[root])

    def _health(self, _exchange: Exchange) -> Page:
        return _json({"status": "alive", "app": self._backend.app_name, "node": self._backend.name})

    def _ready(self, exchange: Exchange) -> Page:
        reasons = list(self._backend.ready())
        if reasons:
            exchange.extra.append((b"retry-after", b"1"))
            if not self._access.is_the_app(exchange):  # They name the engine's servers, and other nodes.
                reasons = ["`coterie doctor` says why"]
        facts = {"ready": not reasons, "node": self._backend.name, "reasons": reasons}
        return _json(facts, 503 if reasons else 200)

    def _metrics(self, exchange: Exchange) -> Page:
        accept = exchange.headers.get(b"accept", b"").decode("latin-1")
        text, content_type = render(self._backend.collect(self._collect()), accept)
        return Page(200, content_type.encode(), text)


def _json(value: object, status: int = 200) -> Page:
    return Page(status, b"application/json", msgspec.json.encode(value))
