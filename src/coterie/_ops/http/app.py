"""A node's ASGI app, which limits, authenticates and counts each request and passes it to a route."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from coterie._core.errors import InvalidConfiguration, NotFound, Overloaded, RemoteError, TooLarge
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import CURRENT, request_id_in
from coterie._core.ports.usage import Usage
from coterie._core.telemetry import Counter, Family, Histogram, gauge
from coterie._core.telemetry.logs import logged_as, request_id

from ..reports.prometheus import render
from .access import OPEN_PATHS, Access
from .authentication import AuthenticatingAccess
from .config import GatewayConfig
from .exchange import JSON, Exchange, WebSocketExchange
from .guard import RequestGuard
from .login import LOGIN_PATHS
from .operators import Console, ConsoleParts
from .problems import NO_ROUTE, PROBLEM_HEADERS, Problem, ResponseHeaders, internal_problem, problem_of
from .request import Disconnected, Receive, Scope, Send, check_head
from .tracing import end_span

logger: logging.Logger = logging.getLogger("coterie.gateway")
_MAX_POLL_S = 60.0


class Route(NamedTuple):
    """The request handler for a path. The caller is authenticated, but not yet authorized.

    `answer` responds through the `Exchange`, or raises an error, which the client gets as problem details.
    """

    answer: Callable[[Exchange], Awaitable[None]]
    websocket: bool = False
    """Whether the route accepts WebSockets. WebSockets do not count towards `max_requests`."""


class Gateway:
    """An ASGI app that serves health checks, metrics, the console, and the routes that extensions add.

    `ready` returns the reasons why the node should get no requests. `collect` takes the gateway's metrics and
    returns them together with the node's. A `mounted` gateway runs in the application's own ASGI server.
    """

    def __init__(
        self,
        runtime: Runtime,
        config: GatewayConfig,
        ready: Callable[[], Sequence[str]],
        collect: Callable[[Iterable[Family]], Iterable[Family]],
        console: ConsoleParts,
        *,
        mounted: bool,
    ) -> None:
        self.config: GatewayConfig = config
        self.mounted: bool = mounted
        self.monotonic: Callable[[], float] = runtime.ports.clock.monotonic
        self.access: Access = _access(config, runtime, mounted=mounted)
        """Authenticates and authorizes callers."""
        self.on_shutdown: list[Callable[[], None]] = []
        """Callbacks that run when the node shuts down, to stop streams that would otherwise stay open."""
        self.console_off: str = _why_no_console(config, runtime)
        """Why the console is not served; empty if it is."""
        self.sources: list[Callable[[], Iterable[Family]]] = []
        """Functions that return further metrics, such as those of the server."""
        self._runtime = runtime
        self._ready = ready
        self._collect = collect
        self._console_access = self.access
        if config.has_console_login and not self.console_off:
            self._console_access = AuthenticatingAccess(config, runtime, mounted=mounted, for_console=True)
        self._console = Console(runtime, config, self._console_access, console)
        self._routes: dict[str, Route] = {}
        self._prefixes: list[str] = []
        self.add_routes({"/healthz": Route(self._health), "/readyz": Route(self._readiness)})
        self.add_routes({"/metrics": Route(self._metrics)})
        self._running: set[RequestGuard] = set()
        self._polls = (-math.inf, -math.inf)
        """The last two times, at least a second apart, at which `/readyz` returned 200."""
        self._requests = Counter(
            "coterie_http_requests_total", "HTTP requests answered, by route and status.", ("route", "status")
        )
        self._latency = Histogram(
            "coterie_http_request_duration_seconds",
            "Time from a request's head to the end of its response.",
            ("route",),
        )
        self._disconnects = Counter(
            "coterie_http_disconnects_total", "HTTP requests whose client left before the answer."
        )

    def add_routes(self, routes: Mapping[str, Route]) -> None:
        """Add routes by path.

        A path that ends with `/*` is a prefix, and the longest matching prefix wins.
        """
        if taken := self._routes.keys() & routes.keys():
            raise InvalidConfiguration(f"two extensions serve the path {min(taken)}")
        self._routes |= routes
        self._prefixes = sorted((path for path in self._routes if path.endswith("/*")), key=len, reverse=True)

    @property
    def paths(self) -> list[str]:
        """The exact paths that the gateway serves. Prefix routes are omitted."""
        return [path for path in self._routes if path not in self._prefixes]

    def takes_websocket(self, path: str) -> bool:
        """Return whether the route for `path` accepts WebSockets."""
        route = self._routes.get(self._match(path))
        return route is not None and route.websocket

    def _match(self, path: str) -> str:
        """Return the key of the route for `path`, or an empty string.

        The key is always a registered path, so clients cannot invent keys.
        """
        if path in self._routes:
            return path
        return next((each for each in self._prefixes if path.startswith(each[:-1])), "")

    def end_streams(self) -> None:
        """Stop all streams because this node is shutting down, so that their clients reconnect."""
        self.access.audit.flush()
        for end in self.on_shutdown:
            end()

    @property
    def running(self) -> int:
        """How many requests are being answered."""
        return len(self._running)

    @property
    def polled(self) -> bool:
        """Whether `/readyz` is polled repeatedly, rather than just by a script that waits for startup."""
        return self.monotonic() - self._polls[0] < 2 * _MAX_POLL_S

    def cancel_all(self) -> None:
        """Cancel the requests that are being answered; their clients get a 502."""
        self.access.audit.flush()
        self._console.close()
        for guard in tuple(self._running):
            guard.close()

    def queues(self) -> Iterable[Usage]:
        """Return the usage of the gateway's request limit."""
        yield Usage("http", "requests", self.running, self.config.max_requests)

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
        started = self.monotonic()
        outer_call = CURRENT.get(None)
        guard = RequestGuard(receive, body_timeout_s=self.config.body_timeout_s)
        exchange = (Exchange if scope["type"] == "http" else WebSocketExchange)(scope, receive, send, guard)
        if exchange.websocket:
            await receive()  # websocket.connect
        key = self._match(exchange.path)
        try:
            with guard:
                try:
                    await self._answer(exchange, self._routes.get(key))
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
            # Middleware or a test client must not continue with the caller's identity.
            if outer_call is not None:
                CURRENT.set(outer_call)
        label = "" if key == "/*" else key
        self._requests.add((label, str(exchange.status)))
        if not exchange.websocket:  # How long a WebSocket is open is not latency.
            self._latency.observe((label,), self.monotonic() - started)

    async def _answer(self, exchange: Exchange, route: Route | None) -> None:
        check_head(exchange.scope, exchange.headers, self.config.max_head_bytes)
        is_websocket = exchange.websocket and self.takes_websocket(exchange.path)
        # Health checks bypass the request limit. Otherwise a busy node would be restarted.
        if exchange.path not in OPEN_PATHS and not is_websocket:
            self._admit(exchange.guard)
        access = self._console_access if exchange.path in LOGIN_PATHS else self.access
        if not exchange.websocket and f"{exchange.path}/".startswith("/console/"):
            if self.console_off:
                raise NotFound("the console is disabled", hint=self.console_off)
            await self._console.answer(exchange)
        elif await access.check(exchange):
            if exchange.websocket and not is_websocket:
                raise NotFound("there is no WebSocket at this path")
            if route is None:
                await self._not_found(exchange)
            else:
                await route.answer(exchange)

    async def _not_found(self, exchange: Exchange) -> None:
        # Anonymous callers get a 401 for every path, so that they cannot probe for names.
        if exchange.is_anonymous:
            self.access.authorize(exchange, "view", "pages")
        if not self.access.admits(exchange, "view", "pages"):
            raise NotFound(f"{NO_ROUTE} this path")
        paths = [*self.paths, *([] if self.console_off else ["/console/"])]
        raise NotFound(f"{NO_ROUTE} {exchange.path[:200]!r}", hint=f"available paths: {', '.join(paths)}")

    async def _health(self, exchange: Exchange) -> None:
        has_failed = self._runtime.failure is not None  # Only a restart of its server brings the node back.
        facts = {
            "status": "failed" if has_failed else "alive",
            "app": self._runtime.app.name,
            "node": self._runtime.name,
        }
        if await exchange.is_read():
            await exchange.respond(503 if has_failed else 200, JSON, msgspec.json.encode(facts))

    async def _readiness(self, exchange: Exchange) -> None:
        if not await exchange.is_read():
            return
        if reasons := list(self._ready()):
            exchange.extra.append((b"retry-after", b"1"))
            # The reasons name the engine's servers and other nodes, so hide them from other callers.
            if not self.access.is_the_app(exchange):
                reasons = ["`coterie doctor` says why"]
        elif self.monotonic() >= self._polls[1] + 1:
            self._polls = (self._polls[1], self.monotonic())
        facts = {"ready": not reasons, "node": self._runtime.name, "reasons": reasons}
        await exchange.respond(503 if reasons else 200, JSON, msgspec.json.encode(facts))

    async def _metrics(self, exchange: Exchange) -> None:
        self.access.authorize(exchange, "view", "metrics")
        if await exchange.is_read():
            accept = exchange.headers.get(b"accept", b"").decode("latin-1")
            text, content_type = render(self._collect(self.collect()), accept)
            await exchange.respond(200, [(b"content-type", content_type.encode())], text)

    def _admit(self, guard: RequestGuard) -> None:
        limit = self.config.max_requests
        if len(self._running) >= limit:
            raise Overloaded(f"too many concurrent requests: the limit is {limit}", hint="try again later")
        self._running.add(guard)

    async def _fail(self, exchange: Exchange, error: Exception) -> None:
        problem, headers = self._problem(error, exchange)
        encoded = msgspec.json.encode(problem)
        if exchange.stream is not None:
            with suppress(OSError):  # The client has disconnected or stopped reading.
                async with asyncio.timeout(self.config.stall_timeout_s):
                    await exchange.end_stream(encoded)
        elif not exchange.status:
            if isinstance(error, TooLarge):
                headers = [*headers, (b"connection", b"close")]  # The rest of the body is not read.
            await exchange.respond(problem.status, PROBLEM_HEADERS + headers, encoded)

    def _problem(self, error: Exception, exchange: Exchange) -> tuple[Problem, ResponseHeaders]:
        found = problem_of(error, self._runtime.app._errors, for_operator=exchange.operator)
        if found is not None:
            return found
        return internal_problem(logged_as(error) or self._log_internal(error, exchange)), []

    def _log_internal(self, error: Exception, exchange: Exchange) -> str:
        """Log an error not yet logged for this request, and return the id of the log line."""
        elsewhere = logged_as(error) is not None or (
            isinstance(error, RemoteError) and error.remote_traceback
        )
        level, cause = (logging.WARNING, None) if elsewhere else (logging.ERROR, error)
        own = exchange.metadata and request_id_in(exchange.metadata.context)
        # The log line gets the request id automatically, and repeats are counted.
        if own and own == request_id():
            logger.log(
                level,
                "internal error while handling a request to %s: %s",
                exchange.path,
                error,
                exc_info=cause,
            )
            return own
        identifier = self._runtime.ports.entropy.identifier()
        logger.log(
            level,
            "internal error %s while handling a request to %s: %s",
            identifier,
            exchange.path,
            error,
            exc_info=cause,
        )
        return identifier


def _access(config: GatewayConfig, runtime: Runtime, *, mounted: bool) -> Access:
    # Without a token, plain `Access` would treat unknown callers as the app itself.
    if config.has_principals or (runtime.operations.is_restricted and not config.token):
        return AuthenticatingAccess(config, runtime, mounted=mounted)
    return Access(config, runtime, mounted=mounted)


def _why_no_console(config: GatewayConfig, runtime: Runtime) -> str:
    """Return a hint on how to enable the console, or an empty string if the console is enabled."""
    if config.console is False or not runtime.node:
        return "it needs a node, and [gateway] must not have console = false"
    if config.has_principals or config.has_console_login:
        return ""
    login = "set login = true in [gateway], and use `coterie security login`"
    # Holding the token does not make a caller an operator.
    return login if config.token else f"pass --console, which prints a login link; or {login}"


async def _lifespan(receive: Receive, send: Send) -> None:
    """Acknowledge each ASGI lifespan event. The gateway has nothing to start or stop."""
    while True:
        message = await receive()
        await send({"type": f"{message['type']}.complete"})
        if message["type"] == "lifespan.shutdown":
            return
