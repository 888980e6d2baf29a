"""The ASGI app: services as HTTP.

It uses no web framework: its routes are a few fixed paths and one dict of methods.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from coterie.services import Dispatcher
from coterie.services.spec import MethodSpec, ServiceSpec
from coterie.services.versions import refer_to_other_versions
from ..errors import InvalidConfiguration, NotFound, Overloaded, RemoteError, TooLarge, most_similar
from ..kernel import Runtime
from coterie.access.rules import Action
from ..kernel.telemetry import Counter, Family, Histogram, gauge
from ..kernel.telemetry.logs import logged_as, request_id
from ..ports import Clock
from ..ports.context import CURRENT, Caller, Metadata
from ..ports.usage import Usage
from .access import OPEN_PATHS, Access
from .authentication import AuthenticatingAccess
from coterie.services.http.backend import Backend
from coterie.services.http.caching import READS, Caching, query_as_json
from .config import GatewayConfig
from coterie.replicated.edge.route import serve_edge
from .exchange import EDGE, JSON, Exchange, WebSocketExchange
from .guard import RequestGuard
from coterie.ledger.http import LEDGERS, LedgerPages
from .operators import Console
from .pages import Pages
from .problems import (
    PROBLEM_HEADERS,
    BadArguments,
    HttpError,
    Problem,
    ResponseHeaders,
    internal_problem,
    problem_of,
)
from .request import (
    Disconnected,
    Receive,
    Scope,
    Send,
    arguments,
    check_head,
    idempotency_key,
    read_body,
    timeout,
)
from coterie.services.http.streams import send_stream
from coterie.services.http.tracing import end_span, start_span
from coterie.services.http.workflows import WorkflowServices

__all__ = ["Gateway", "create_asgi"]

logger: logging.Logger = logging.getLogger("coterie.gateway")
_MAX_POLL_S = 60.0


def create_asgi(
    backend: Backend,
    config: GatewayConfig | None = None,
    *,
    clock: Clock | None = None,
    runtime: Runtime | None = None,
) -> Gateway:
    """Return an ASGI app that serves `backend`, to be mounted or run by any ASGI server.

    It does not start or stop the backend, which must be running when a request comes. Latencies are measured
    with `clock`, or else with the event loop's, which may be a thousand times coarser. The backend's
    `runtime` is needed if the configuration has principals or workflows.
    """
    return Gateway(backend, config or GatewayConfig(), clock, runtime, mounted=True)


class Gateway:
    """An ASGI app that turns requests into calls of a backend; docs/http.md has the mapping."""

    def __init__(
        self,
        backend: Backend,
        config: GatewayConfig,
        clock: Clock | None = None,
        runtime: Runtime | None = None,
        *,
        mounted: bool = False,
    ) -> None:
        self._backend = backend
        self.monotonic: Callable[[], float] = _loop_time if clock is None else clock.monotonic
        self._config = config
        self._mounted = mounted
        self._sessions = None if runtime is None else runtime.sessions
        self._access = _access(config, runtime, mounted=mounted)
        self._caching = Caching(config, mounted=mounted)
        self._workflows = _workflows(config, runtime, self._access)
        self.services: dict[str, ServiceSpec] = {
            **backend.services,
            **(self._workflows.specs if self._workflows else {}),
        }
        self._methods: dict[str, MethodSpec] = {
            f"/{service.name}/{method.name}": method
            for service in self.services.values()
            for method in service.methods.values()
        }
        self.console_off: str = _why_no_console(config, runtime, mounted=mounted)
        """Why the console is not served; empty if it is."""
        self._runtime = runtime
        self._console: Console | None = None
        self._pages = Pages(backend, self.services, config, self._access, self.collect)
        self._ledgers = None if runtime is None else LedgerPages(runtime, config, self._access)
        self._running: set[RequestGuard] = set()
        self._polls = (-math.inf, -math.inf)
        """The last two times, a second or more apart, at which `/readyz` said 200."""
        self._requests = Counter(
            "coterie_http_requests_total",
            "HTTP requests answered, by service, method and status.",
            ("service", "method", "status"),
        )
        self._latency = Histogram(
            "coterie_http_request_duration_seconds",
            "Time from a request's head to the end of its response.",
            ("service", "method"),
        )
        self._disconnects = Counter(
            "coterie_http_disconnects_total", "HTTP requests whose client left before the answer."
        )
        self.sources: list[Callable[[], Iterable[Family]]] = []
        """Functions that return further metrics, such as those of the server."""

    @property
    def running(self) -> int:
        """How many requests are being answered."""
        return len(self._running)

    @property
    def polled(self) -> bool:
        """Whether something keeps asking `/readyz`, unlike a script that only waits for the start."""
        return self.monotonic() - self._polls[0] < 2 * _MAX_POLL_S

    def end_streams(self) -> None:
        """Tell the clients that follow runs to reconnect: this node is shutting down."""
        self._access.audit.flush()
        if self._workflows is not None:
            self._workflows.dispatcher.cutoff.end()

    def cancel_all(self) -> None:
        """Cancel the requests that are being answered; their clients get a 502."""
        self._access.audit.flush()
        if self._console is not None:
            self._console.close()
        for guard in tuple(self._running):
            guard.close()

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        yield Usage("http", "requests", self.running, self._config.max_requests)

    def collect(self) -> list[Family]:
        """Return the gateway's own metrics."""
        running = gauge("coterie_http_requests_running", "HTTP requests being answered.", self.running)
        families = [self._requests.family(), self._latency.family(), self._disconnects.family(), running]
        for source in self.sources:
            families.extend(source())
        return families

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await _lifespan(receive, send)
            return
        started, around = self.monotonic(), CURRENT.get(None)
        exchange = (Exchange if scope["type"] == "http" else WebSocketExchange)(scope, send)
        if exchange.websocket:
            await receive()  # websocket.connect
        method = self._methods.get(exchange.path)
        guard = RequestGuard(receive, body_timeout_s=self._config.body_timeout_s)
        try:
            with guard:
                try:
                    await self._answer(exchange, method, guard, receive)
                finally:
                    self._running.discard(guard)
        except Disconnected:
            self._disconnects.add()
            return
        except Exception as error:  # noqa: BLE001 - the client gets an answer in any case
            await self._fail(exchange, error)
        finally:
            if exchange.span is not None:
                end_span(exchange.span, exchange.status)
            if around is not None:  # Middleware, or a test's client, must not go on as the sender.
                CURRENT.set(around)
        self._count(exchange, method, self.monotonic() - started)

    def _admit(self, guard: RequestGuard) -> None:
        limit = self._config.max_requests
        if len(self._running) >= limit:
            raise Overloaded(f"{limit} requests are being served, which is the limit", hint="try again later")
        self._running.add(guard)

    async def _answer(
        self, exchange: Exchange, method: MethodSpec | None, guard: RequestGuard, receive: Receive
    ) -> None:
        check_head(exchange.scope, exchange.headers, self._config.max_head_bytes)
        if method is None and exchange.path == EDGE:
            await serve_edge(self._runtime, self._access, exchange, guard, receive, config=self._config)
            return
        if exchange.path not in OPEN_PATHS:  # Otherwise a node would be restarted for being busy.
            self._admit(guard)
        if method is None and not exchange.websocket and f"{exchange.path}/".startswith("/console/"):
            await self._open_console().answer(exchange, guard, receive)
            return
        if not await self._access.check(exchange):
            return
        if exchange.websocket:
            raise NotFound("there is no WebSocket at this path")
        if method is None:
            await self._page(exchange)
            return
        callee = await self._callee(exchange, method)
        if exchange.method != "POST" and not (method.max_age_s and exchange.method in READS):
            allowed = b"GET, HEAD, POST, OPTIONS" if method.max_age_s else b"POST, OPTIONS"
            await exchange.answer_other_method(allowed)
            return
        exchange.span = start_span(exchange, self._backend.entropy, mounted=self._mounted)
        with exchange.span.current():
            await self._call(exchange, callee, method, guard, receive)

    async def _callee(self, exchange: Exchange, method: MethodSpec) -> Backend | Dispatcher:
        """Raise unless the sender may call a method; return what answers it."""
        if self._workflows is not None and method.service in self._workflows.specs:
            self._workflows.authorize(exchange, method)
            return self._workflows.dispatcher
        await self._authorize(exchange, "call", method.target)
        return self._backend

    async def _authorize(self, exchange: Exchange, action: Action, target: str) -> None:
        try:
            self._access.authorize(exchange, action, target)
        except HttpError:  # The caller is anonymous, and another version may let anyone call this path.
            if exchange.method == "POST":
                await refer_to_other_versions(self._runtime, exchange.path, is_anonymous=True)
            raise

    async def _call(
        self,
        exchange: Exchange,
        callee: Backend | Dispatcher,
        method: MethodSpec,
        guard: RequestGuard,
        receive: Receive,
    ) -> None:
        headers = exchange.headers
        timeout_s, call_metadata = timeout(headers, method, self._config), exchange.metadata
        if exchange.method in READS:  # Any web page can link here, so the call may have no effects.
            call_metadata = msgspec.structs.replace(call_metadata or Metadata(), caller=Caller())
        elif key := idempotency_key(headers):
            call_metadata = msgspec.structs.replace(call_metadata or Metadata(), idempotency_key=key)
        if exchange.principal is not None:
            call_metadata = msgspec.structs.replace(call_metadata or Metadata(), principal=exchange.principal)
            if method.streaming:
                timeout_s = min(timeout_s, exchange.expires - self._backend.clock.time())
        session = None
        if self._sessions:  # The token of a session must not get into an answer that others are given.
            is_public = self._caching.is_public(exchange)
            session = self._sessions.start() if is_public else exchange.resume(self._sessions)
        body = await read_body(receive, headers, self._config.max_body_bytes)
        given = await self._arguments(exchange, method, body)
        guard.called(timeout_s, watch_now=method.streaming)
        if method.streaming:
            self._access.watch_revocation(exchange, guard)
            items = callee.stream(method, given, timeout_s=timeout_s, metadata=call_metadata, session=session)
            await send_stream(exchange, method, items)
            return
        result = await callee.invoke(
            method, given, timeout_s=timeout_s, metadata=call_metadata, session=session
        )
        guard.answered()
        if exchange.method in READS:
            await self._caching.respond(exchange, method, given, method.result.encode_json(result))
        else:
            await exchange.respond(200, JSON, method.result.encode_json(result))

    async def _arguments(self, exchange: Exchange, method: MethodSpec, body: bytes) -> object:
        headers = exchange.headers
        if exchange.method in READS:
            headers, body = dict(JSON), query_as_json(exchange, method, body)
        try:
            return arguments(method, headers, body)
        except BadArguments:
            await refer_to_other_versions(
                self._runtime, exchange.path, body or b"{}", is_anonymous=exchange.is_anonymous
            )
            raise

    def _open_console(self) -> Console:
        if self.console_off or self._runtime is None:
            raise NotFound("the console is off", hint=self.console_off)
        if self._console is None:
            self._console = Console(self._runtime, self._config, self._access)
        return self._console

    async def _page(self, exchange: Exchange) -> None:
        if self._ledgers is not None and self._config.ledgers and exchange.path.startswith(LEDGERS):
            await self._ledgers.answer(exchange)
            return
        # Anonymous callers get a 401 for every path, so that they cannot probe for names.
        if exchange.path not in OPEN_PATHS and (exchange.is_anonymous or exchange.path in self._pages):
            await self._authorize(exchange, "view", "metrics" if exchange.path == "/metrics" else "pages")
        if exchange.path not in self._pages:
            if exchange.method == "POST":
                await refer_to_other_versions(self._runtime, exchange.path)
            if not self._access.may_browse(exchange):  # The hint would name methods.
                raise NotFound("there is nothing at this path")
            raise self._no_such_path(exchange.path)
        if exchange.method not in {"GET", "HEAD"}:
            await exchange.answer_other_method(b"GET, HEAD, OPTIONS")
            return
        page = self._pages.get(exchange)
        if exchange.path == "/readyz" and page.status == 200 and self.monotonic() >= self._polls[1] + 1:
            self._polls = (self._polls[1], self.monotonic())
        await exchange.respond(page.status, [(b"content-type", page.content_type)], page.body)

    def _no_such_path(self, path: str) -> NotFound:
        path = path[:200]  # Looking for similar names is slow on long texts.
        service, _, method = path.strip("/").partition("/")
        spec = self._backend.services.get(service)
        if service == "workflows" and method.partition("/")[0] not in self._config.workflows:
            hint = "name the workflow or task in coterie.toml: [gateway.workflows] NAME = []"
        elif spec is not None:
            known = [f"/{service}/{name}" for name in spec.methods]
            near = most_similar(method.strip("/"), spec.methods)
            hint = f"did you mean /{service}/{near}?" if near else f"there are: {', '.join(known[:20])}"
        else:
            near = most_similar(path, [*self._methods, *self._pages])
            hint = f"did you mean {near}?" if near else "POST to /Service/method; GET / lists all services"
        return NotFound(f"there is nothing at {path!r}", hint=hint)

    async def _fail(self, exchange: Exchange, error: Exception) -> None:
        problem, headers = self._problem(error, exchange)
        encoded = msgspec.json.encode(problem)
        if exchange.stream is not None:
            with suppress(OSError):  # The client has left, or reads nothing.
                async with asyncio.timeout(self._config.stall_timeout_s):
                    await exchange.end_stream(encoded)
        elif not exchange.status:
            if isinstance(error, TooLarge):
                headers = [*headers, (b"connection", b"close")]  # The rest of the body is not read.
            await exchange.respond(problem.status, PROBLEM_HEADERS + headers, encoded)

    def _problem(self, error: Exception, exchange: Exchange) -> tuple[Problem, ResponseHeaders]:
        found = problem_of(error, self._backend.errors, for_operator=exchange.operator)
        if found is not None:
            return found
        return internal_problem(logged_as(error) or self._log_internal(error, exchange)), []

    def _log_internal(self, error: Exception, exchange: Exchange) -> str:
        """Log an error that no method has logged for this request, and return the id to find it by."""
        elsewhere = logged_as(error) is not None or (
            isinstance(error, RemoteError) and error.remote_traceback
        )
        level, cause = (logging.WARNING, None) if elsewhere else (logging.ERROR, error)
        own = exchange.metadata and exchange.metadata.request_id
        if own and own == request_id():  # The line gets the id, and repeats are counted.
            logger.log(level, "internal error at %s: %s", exchange.path, error, exc_info=cause)
            return own
        identifier = self._backend.entropy.identifier()
        logger.log(level, "internal error %s at %s: %s", identifier, exchange.path, error, exc_info=cause)
        return identifier

    def _count(self, exchange: Exchange, method: MethodSpec | None, seconds: float) -> None:
        # Clients must not be able to make up labels: all unknown paths count under "".
        if method is not None:
            labels = (method.service, method.name)
        else:
            labels = ("", exchange.path if exchange.path in self._pages else "")
        self._requests.add((*labels, str(exchange.status)))
        if method is not None or exchange.stream is None:  # How long an edge is connected is not latency.
            self._latency.observe(labels, seconds)


def _access(config: GatewayConfig, runtime: Runtime | None, *, mounted: bool) -> Access:
    has_rules = runtime is not None and bool(runtime.app.rules)
    # Another server may listen on any address. Without a token, strangers would count as the app itself.
    exposed = mounted and has_rules and not config.token
    if not config.has_principals and not exposed:
        if has_rules:
            logger.warning(
                "the app's rules do not apply over HTTP: %s may call every method. "
                "To enforce them, set api_keys, oidc, login or client_ca in [gateway]",
                "whoever has the http_token" if config.token else "every local program, including a proxy,",
            )
        return Access(config, runtime, mounted=mounted)
    if runtime is None:
        raise InvalidConfiguration("oidc, api_keys, login and client_ca need the runtime of a node")
    return AuthenticatingAccess(config, runtime, mounted=mounted)


def _workflows(config: GatewayConfig, runtime: Runtime | None, access: Access) -> WorkflowServices | None:
    if not config.workflows:
        return None
    if runtime is None:
        raise InvalidConfiguration("[gateway.workflows] needs the runtime of a node")
    return WorkflowServices(runtime, config.workflows, access)


def _why_no_console(config: GatewayConfig, runtime: Runtime | None, *, mounted: bool) -> str:
    """Return what to do to get the console, or nothing if it is on."""
    if config.console is False or runtime is None or not runtime.node:
        return "it needs a node, and [gateway] must not have console = false"
    if config.has_principals:
        return ""
    login = "set login = true in [gateway], and use `coterie security login`"
    if config.token or (mounted and runtime.app.rules):  # Whoever may call methods is not yet an operator.
        return login
    # A proxy on loopback can look exactly like a local browser, so somebody has to say that there is none.
    return "" if config.console else f"{login}; or, if no proxy leads here, use --console or console = true"


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


async def _lifespan(receive: Receive, send: Send) -> None:
    """Confirm each step: the gateway has nothing to start or stop."""
    while True:
        message = await receive()
        await send({"type": f"{message['type']}.complete"})
        if message["type"] == "lifespan.shutdown":
            return
