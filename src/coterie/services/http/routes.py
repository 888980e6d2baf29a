"""The routes of services: `/Service/method`, the index at `/`, and `/openapi.json`."""

import logging
from codecs import BOM_UTF8
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from coterie._core.effects.error_registry import mark_confidential
from coterie._core.errors import most_similar
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import Caller, Metadata
from coterie._ops.http.app import Gateway
from coterie._ops.http.exchange import JSON, Exchange
from coterie._ops.http.problems import NO_ROUTE, BadArguments, HttpError
from coterie._ops.http.request import read_body
from coterie._ops.http.tracing import start_span
from coterie.errors import NotFound, Outcome, Unavailable

from ..catalog import services_of
from ..outcomes import KeyExpired
from ..serving.dispatch import CallDispatcher
from ..settings import ServiceSettings
from ..spec import MethodSpec
from .arguments import arguments, idempotency_key, key_age_s, timeout
from .caching import READS, Caching, query_as_json
from .index import TEMPLATE, html_index, json_index
from .openapi import openapi
from .streams import send_stream
from .versions import refer_to_other_versions
from .workflows import WorkflowServices

_log = logging.getLogger("coterie.gateway")

_MAX_ROOTS = 8


class ServiceRoutes:
    """Turns the requests of one gateway into calls. docs/how-to/services/http.md has the mapping."""

    def __init__(self, runtime: Runtime, gateway: Gateway) -> None:
        self._runtime = runtime
        self._gateway = gateway
        self._config = config = gateway.config
        self._access = gateway.access
        self._caching = Caching(config, mounted=gateway.mounted)
        self._workflows = WorkflowServices(
            runtime, runtime.config.of(ServiceSettings).workflows, gateway.access
        )
        self._services = {**services_of(runtime.app).services, **self._workflows.specs}
        self._replies_s = runtime.config.of(ServiceSettings).replies_s
        self._documents: dict[str, bytes] = {}
        gateway.on_shutdown.append(self._workflows.dispatcher.cutoff.end)
        if runtime.operations.is_restricted and config.token and not config.has_principals:
            _log.warning(
                "the app's rules do not apply over HTTP: whoever has the http_token may call every method. "
                "To enforce them, set api_keys, oidc, login or client_ca in [gateway]"
            )

    def handlers(self) -> dict[str, Callable[[Exchange], Awaitable[None]]]:
        """Return the request handler for each URL path."""
        methods = {
            f"/{service.name}/{method.name}": partial(self._answer, method)
            for service in self._services.values()
            for method in service.methods.values()
        }
        return {**methods, "/": self._index, "/openapi.json": self._openapi, "/*": self._unknown}

    async def _answer(self, method: MethodSpec, exchange: Exchange) -> None:
        runtime = self._runtime
        if method.service in self._workflows.specs:
            self._workflows.authorize(exchange, method)
            dispatcher = self._workflows.dispatcher
        else:
            await self._authorize(exchange, "call", method.target)
            dispatcher = runtime.bindings[CallDispatcher]
        if exchange.method != "POST" and not (method.max_age_s and exchange.method in READS):
            await exchange.answer_other_method(
                b"GET, HEAD, POST, OPTIONS" if method.max_age_s else b"POST, OPTIONS"
            )
            return
        if runtime.failure is not None:
            raise mark_confidential(
                Unavailable(runtime.failure.message, outcome=Outcome.NOT_APPLIED), is_secret=True
            )
        exchange.span = start_span(exchange, runtime.ports.entropy, mounted=self._gateway.mounted)
        with exchange.span.current():
            await self._call(exchange, dispatcher, method)

    async def _authorize(self, exchange: Exchange, action: str, target: str) -> None:
        try:
            self._access.authorize(exchange, action, target)
        except HttpError:  # The caller is anonymous, and another version may let anyone call this path.
            if exchange.method == "POST":
                await refer_to_other_versions(self._runtime, exchange.path, is_anonymous=True)
            raise

    async def _call(self, exchange: Exchange, dispatcher: CallDispatcher, method: MethodSpec) -> None:
        headers = exchange.headers
        guard = exchange.guard
        timeout_s = timeout(
            headers, method, self._config, method.policy or self._services[method.service].policy
        )
        metadata = exchange.metadata or Metadata()
        # Any web page can link to a GET, and a read-only caller may repeat its call. So neither has effects.
        if exchange.method in READS or b"coterie-read-only" in headers:
            metadata = msgspec.structs.replace(metadata, caller=Caller())
        else:
            key = idempotency_key(headers)
            if key:
                self._check_anonymous_key(exchange, method)
                self._check_key_age(method, key_age_s(headers))
                metadata = msgspec.structs.replace(metadata, idempotency_key=key)
        if exchange.principal is not None and method.streaming:
            timeout_s = min(timeout_s, exchange.expires - self._runtime.ports.clock.time())
        body = await read_body(exchange.receive, headers, self._config.max_body_bytes)
        given = await self._arguments(exchange, method, body)
        guard.called(timeout_s, watch_now=method.streaming)
        if method.streaming:
            self._access.watch_revocation(exchange, guard)
            await send_stream(
                exchange, method, dispatcher.stream(method, given, timeout_s=timeout_s, metadata=metadata)
            )
            return
        result = await dispatcher.invoke(method, given, timeout_s=timeout_s, metadata=metadata)
        guard.answered()
        if exchange.method in READS:
            await self._caching.respond(exchange, method, given, method.result.encode_json(result))
        else:
            await exchange.respond(200, JSON, method.result.encode_json(result))

    def _check_anonymous_key(self, exchange: Exchange, method: MethodSpec) -> None:
        """Raise a 401 if an anonymous caller's key would store the reply of an ordinary method.

        Another app parks its work on a 401. The routes of workflows store no replies.
        """
        if not exchange.is_anonymous or method.service in self._workflows.specs:
            return
        if method.honours_keys and not (method.idempotent or method.is_reentrant):
            self._access.denied("call", method.target, "an idempotency key needs credentials")
            raise HttpError(
                401,
                f"{method.target} accepts an Idempotency-Key only from a caller with credentials",
                hint="send `Authorization: Bearer TOKEN`, leave out the key, or mark the method @idempotent",
                headers=[(b"www-authenticate", b"Bearer")],
            )

    def _check_key_age(self, method: MethodSpec, age_s: float) -> None:
        if age_s > self._replies_s and method.honours_keys:
            raise KeyExpired(
                f"the call was first sent {age_s:.0f} s ago, but idempotency keys are kept for only "
                f"{self._replies_s:g} s (replies_s), so it could take effect twice",
                hint="ask that app's team whether the first call took effect, and restart or end the work",
            )

    async def _arguments(self, exchange: Exchange, method: MethodSpec, body: bytes) -> object:
        headers = exchange.headers
        if exchange.method in READS:
            headers = dict(JSON)
            body = query_as_json(exchange, method, body)
        body = body.removeprefix(BOM_UTF8)
        try:
            return arguments(method, headers, body)
        except BadArguments:
            await refer_to_other_versions(
                self._runtime, exchange.path, body or b"{}", is_anonymous=exchange.is_anonymous
            )
            raise

    async def _index(self, exchange: Exchange) -> None:
        await self._authorize(exchange, "view", "pages")
        if not await exchange.is_read():
            return
        exchange.extra.append((b"vary", b"accept"))
        if b"text/html" in exchange.headers.get(b"accept", b""):
            exchange.extra.append((b"content-security-policy", TEMPLATE.content_policy.encode()))
            page = html_index(self._runtime, self._services, self._config, exchange.root)
            await exchange.respond(200, [(b"content-type", b"text/html; charset=utf-8")], page)
        else:
            await exchange.respond(
                200, JSON, msgspec.json.encode(json_index(self._runtime, self._services, exchange.root))
            )

    async def _openapi(self, exchange: Exchange) -> None:
        await self._authorize(exchange, "view", "pages")
        if not await exchange.is_read():
            return
        root = exchange.root
        if root not in self._documents:
            if len(self._documents) >= _MAX_ROOTS:  # An app is mounted under few paths, so this is enough.
                self._documents.clear()
            self._documents[root] = msgspec.json.encode(
                openapi(self._runtime, self._services, self._config, root)
            )
        await exchange.respond(200, JSON, self._documents[root])

    async def _unknown(self, exchange: Exchange) -> None:
        if exchange.is_anonymous:  # They get a 401 for every path, so that they cannot probe for names.
            await self._authorize(exchange, "view", "pages")
        if exchange.method == "POST":
            await refer_to_other_versions(self._runtime, exchange.path)
        if not self._access.admits(exchange, "view", "pages"):  # The hint would name methods.
            raise NotFound(f"{NO_ROUTE} this path")
        raise self._no_such_path(exchange.path)

    def _no_such_path(self, path: str) -> NotFound:
        path = path[:200]  # Looking for similar names is slow on long texts.
        service, _, method = path.strip("/").partition("/")
        spec = self._services.get(service)
        if service == "workflows" and f"workflows/{method.partition('/')[0]}" not in self._services:
            hint = "name the workflow or task in coterie.toml: [services.workflows] NAME = []"
        elif spec is not None:
            known = [f"/{service}/{name}" for name in spec.methods]
            near = most_similar(method.strip("/"), spec.methods)
            hint = f"did you mean /{service}/{near}?" if near else f"choose from: {', '.join(known[:20])}"
        else:
            near = most_similar(path, self._gateway.paths)
            hint = f"did you mean {near}?" if near else "POST to /Service/method; GET / lists all services"
        return NotFound(f"{NO_ROUTE} {path!r}", hint=hint)
