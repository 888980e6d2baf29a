"""Serves the console: its files, and the queries and actions of `coterie._ops.admin`.

GET  /console/FILE              needs no login, since the files hold no data
POST /console/api/NAME          a query or an action, with its arguments as a JSON object
POST /console/api/NAME/preview  what the action would do, to how many runs, and its command
"""

import asyncio
import contextvars
import functools
import gzip
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec

from coterie._core.cluster.members import members_of
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.concurrency.background import ignore_error
from coterie._core.effects import OUTAGES
from coterie._core.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    Outcome,
    Overloaded,
    PermissionDenied,
)
from coterie._core.kernel.command_line import CommandLine
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import CURRENT, Call
from coterie._core.runs.filters import parse_filter
from coterie._core.telemetry.audit import outcome_of
from coterie._core.telemetry.logs import redact

from ..admin.about import about
from ..admin.registry import TRAIL, Endpoint, Preview, Trail, endpoints
from ..admin.values import InvalidField
from .access import Access
from .config import GatewayConfig
from .exchange import JSON, Exchange
from .problems import ArgumentFault, BadArguments, HttpError
from .request import read_body

_HEADERS = [
    (
        b"content-security-policy",
        (
            b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
            b"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
        ),
    ),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
]
_TYPES = {".html": b"text/html", ".css": b"text/css", ".js": b"text/javascript", ".svg": b"image/svg+xml"}
_VALUES = ("value", "arguments")
"""The arguments that may contain secrets, and so are masked in the audit log, unless they are a filter."""
_REVISION = b"coterie-revision"
"""A header for a query that is not polled. It then shares no result that was read before that revision."""
_NODE_TIMEOUT_S = 0.6
_QUERY_TIMEOUT_S = 15.0
_FRESH_S = 1.0
"""How long a query's result is cached and shared between browser tabs."""
_HEAVY = frozenset(
    {
        "batches",
        "count_runs",
        "doctor",
        "list_children",
        "list_queues",
        "list_runs",
        "queue_keys",
        "run_chart",
        "run_errors",
        "run_overview",
        "suggest_filter",
    }
)
"""The queries whose cost grows with the number of stored runs."""
_HEAVY_FACTOR = 30
"""A heavy query's result is cached for this multiple of the total duration of all cached queries.

So polling uses only that fraction of the engine's time, however many queries and browser tabs there are.
"""
_MAX_AGE_S = 60.0
_MAX_QUERIES = 64
"""How many distinct queries may be running or cached, and how many heavy results are kept besides."""
_MAX_TARGET = 1800
"""Leaves room in an audit line for the count."""
_AUDIT_READS_S = 3600.0
_MAX_READS = 1024


class ConsoleParts(NamedTuple):
    """The queries, actions and pages that an app's extensions add to the console."""

    modules: tuple[str, ...]
    """The modules with the extensions' queries and actions."""
    folders: tuple[Path, ...]
    """The folders with the extensions' scripts. Each script called `*.page.js` adds a page."""


class _Kept(NamedTuple):
    """The result of a heavy query. `until` is a time of the event loop."""

    result: object
    until: float
    took_s: float


class Console:
    """Answers all requests under `/console`. It has no per-tab state and does no background work."""

    def __init__(self, runtime: Runtime, config: GatewayConfig, access: Access, parts: ConsoleParts) -> None:
        self._parts = parts
        self._runtime = runtime
        self._config = config
        self._access = access
        self._running: set[asyncio.Task[object]] = set()
        self._shared: dict[bytes, asyncio.Task[object]] = {}
        self._kept: dict[bytes, _Kept] = {}
        self._reads: dict[tuple[str, bytes], float] = {}
        """When each read of app data may next be audited, so that polling does not flood the audit log."""

    def close(self) -> None:
        """Cancel the running queries and actions."""
        for task in self._running:
            task.cancel()

    async def answer(self, exchange: Exchange) -> None:
        """Answer a request, or raise the error that the client should receive."""
        exchange.extra += _HEADERS
        if not exchange.path.startswith("/console/api/"):
            await _send_file(exchange, _files(self._parts.folders))
            return
        exchange.extra.append((b"cache-control", b"no-store"))
        if exchange.method != "POST":
            await exchange.answer_other_method(b"POST, OPTIONS")
            return
        name = exchange.path.removeprefix("/console/api/").removesuffix("/preview")
        previews = exchange.path.endswith("/preview")
        endpoint = await self._admit(exchange, name, previews=previews)
        body = await read_body(exchange.receive, exchange.headers, self._config.max_body_bytes)
        exchange.guard.called(self._config.max_timeout_s)
        arguments, reason = _decode(endpoint, body)
        if endpoint.reveals_data(arguments):
            self._access.authorize(exchange, "manage", "the cluster")
        who = str(exchange.principal)
        result: object
        if previews:
            result = await self._preview(endpoint, arguments, who)
        elif endpoint.acts:
            result = await self._act(endpoint, arguments, who, reason)
        elif endpoint.function is about:
            result = msgspec.structs.replace(
                await about(self._runtime),
                pages=[name for name in _files(self._parts.folders) if name.endswith(".page.js")],
                principal=who if self._config.has_principals else "",
                may_act=self._access.admits(exchange, "manage", "the cluster"),
            )
        else:
            result = await self._query(endpoint, arguments, who, exchange.headers.get(_REVISION, b""))
        exchange.guard.answered()
        await exchange.respond(200, JSON, msgspec.json.encode(result))

    async def _admit(self, exchange: Exchange, name: str, *, previews: bool) -> Endpoint:
        """Return the query or action called `name` if the caller may use it."""
        # Even the allowed CORS origins may not use this API. Requiring JSON also rules out HTML forms, which
        # cannot send that content type.
        self._access.require_same_site(exchange, "only the console's own page may use its API")
        if exchange.headers.get(b"content-type", b"").partition(b";")[0].strip() != b"application/json":
            raise HttpError(415, "the body must be JSON", hint="send `Content-Type: application/json`")
        await self._access.check(exchange)
        self._access.authorize(exchange, "view", "console")
        if exchange.principal is None:
            self._access.denied("view", "console", "the http_token does not grant access to the console")
            raise PermissionDenied(
                "the http_token does not grant access to the console", hint="use `coterie security login`"
            )
        exchange.operator = True
        endpoint = endpoints(self._parts.modules).get(name)
        if endpoint is None or (previews and not endpoint.acts):
            raise NotFound(f"the console has no such query or action: {name[:100]!r}")
        if endpoint.data or (endpoint.acts and not previews):
            self._access.authorize(exchange, "manage", "the cluster")
        return endpoint

    async def _preview(self, endpoint: Endpoint, arguments: dict[str, Any], who: str) -> Preview:
        """Describe an action. Counting its runs is limited and shared like a query."""
        preview = endpoint.preview("TARGET", arguments)
        count = None
        pinned = {}
        if endpoint.period is not None and arguments.get("paths"):
            count = len(set(arguments["paths"]))  # The other arguments may be half typed.
            pinned = dict(await endpoint.period(self._runtime, SimpleNamespace(**arguments)))
        elif endpoint.count is not None:
            pinning = functools.partial(endpoint.pinned, self._runtime, SimpleNamespace(**arguments))
            pinned = await self._read(endpoint, arguments, who, pinning)
            count = pinned["expect"]
        command = self._runtime.app.state(CommandLine).suggest(preview.command)
        return msgspec.structs.replace(preview, command=command, count=count, pinned=pinned)

    async def _act(self, endpoint: Endpoint, arguments: dict[str, object], who: str, reason: str) -> object:
        """Run an action, and audit it with its outcome. The action continues if the browser disconnects."""
        trail = Trail()

        async def act() -> object:
            TRAIL.set(trail)
            return await endpoint.function(self._runtime, **arguments)

        action = self._start(endpoint, act, self._config.max_timeout_s)

        def finish(_: object) -> None:
            self._shared.clear()
            self._kept.clear()
            error = asyncio.CancelledError() if action.cancelled() else action.exception()
            outcome = "unknown" if isinstance(error, OUTAGES) else outcome_of(error)
            self._log(endpoint, arguments, who, outcome, reason=reason, count=trail.count)

        action.add_done_callback(finish)
        try:
            result = await asyncio.shield(action)
        except OUTAGES as error:
            # Only the failed operation is known to have had no effect, not the action as a whole.
            error.outcome = Outcome.UNKNOWN
            raise
        except InvalidField as error:
            fault = ArgumentFault(error.field, f"#/{error.field}", error.reason)
            raise BadArguments(error.message, hint=error.hint, faults=(fault,)) from None
        return {"message": endpoint.report(arguments, result), "result": result}

    async def _query(
        self, endpoint: Endpoint, arguments: dict[str, object], who: str, revision: bytes
    ) -> object:
        query = functools.partial(endpoint.function, self._runtime, **arguments)
        result = await self._read(endpoint, arguments, who, query, revision)
        if endpoint.function.__name__ == "nodes" and not all(node.answers for node in result):
            self._kept.pop(_key("doctor", {}), None)  # The cached diagnosis misses the silent node.
        return result

    async def _read(
        self,
        endpoint: Endpoint,
        arguments: dict[str, object],
        who: str,
        read: Callable[[], Awaitable[object]],
        revision: bytes = b"",
    ) -> Any:
        """Call `read`, sharing one execution among all callers that ask at about the same time."""
        loop = asyncio.get_running_loop()
        key = _key(endpoint.function.__name__, arguments)
        is_data = endpoint.reveals_data(arguments)
        if is_data and self._config.has_principals and self._reads.get((who, key), 0) <= loop.time():
            self._log(endpoint, arguments, who, "previewed" if endpoint.acts else "allowed")
            if len(self._reads) >= _MAX_READS:
                self._reads.clear()
            self._reads[who, key] = loop.time() + _AUDIT_READS_S
        key += hashlib.sha256(revision).digest() if revision else b""
        if key in self._kept and loop.time() < self._kept[key].until:
            return self._kept[key].result
        if key not in self._shared:
            if len(self._shared) >= _MAX_QUERIES:
                raise Overloaded("the console has too many queries in progress", hint="try again in a second")
            self._shared[key] = self._start(endpoint, read, _QUERY_TIMEOUT_S)
            self._shared[key].add_done_callback(functools.partial(self._keep, endpoint, key, loop.time()))
        return await asyncio.shield(self._shared[key])

    def _keep(self, endpoint: Endpoint, key: bytes, began: float, query: asyncio.Task[Any]) -> None:
        """Decide how long the result of a finished query is shared."""
        if self._shared.get(key) is not query:  # An action has made it stale.
            return
        loop = query.get_loop()
        loop.call_later(_FRESH_S, self._stop_sharing, key, query)
        name = endpoint.function.__name__
        if name not in _HEAVY or query.cancelled() or query.exception():
            return
        if name == "doctor" and query.result().nodes < len(members_of(self._runtime)):
            return  # It has spent its time waiting for a node, which may be back at any moment.
        now = loop.time()
        took_s = now - began
        others_s = sum(each.took_s for each in self._kept.values() if each.until > now)
        age_s = min(_HEAVY_FACTOR * (took_s + others_s), _MAX_AGE_S)
        self._kept[key] = _Kept(query.result(), now + age_s, took_s)
        if len(self._kept) > _MAX_QUERIES:
            del self._kept[min(self._kept, key=lambda each: self._kept[each].until)]

    def _stop_sharing(self, key: bytes, query: asyncio.Task[object]) -> None:
        if self._shared.get(key) is query:
            del self._shared[key]

    def _start(
        self, endpoint: Endpoint, work: Callable[[], Awaitable[object]], timeout_s: float
    ) -> asyncio.Task[object]:
        """Run `work` as the app itself, in a task that is independent of the request."""

        async def run() -> object:
            CURRENT.set(Call(self._runtime.name, self._runtime.bindings))
            if not endpoint.acts:
                TIMEOUT_S.set(_NODE_TIMEOUT_S)
            try:
                async with asyncio.timeout(timeout_s):
                    return await work()
            except TimeoutError as error:
                raise DeadlineExceeded(
                    f"`coterie {endpoint.command}` did not finish within {timeout_s:g} s"
                ) from error

        if len(self._running) >= 2 * _MAX_QUERIES:
            raise Overloaded("too many actions of the console are running", hint="try again later")
        task = asyncio.create_task(run(), name="coterie-console", context=contextvars.Context())
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        task.add_done_callback(ignore_error)  # The browser may have disconnected.
        return task

    def _log(
        self,
        endpoint: Endpoint,
        arguments: dict[str, object],
        who: str,
        outcome: str,
        *,
        reason: str = "",
        count: int | None = None,
    ) -> None:
        masked = {name: "..." for name in _VALUES if not isinstance(arguments.get(name), dict)}
        command = endpoint.command_line(self._runtime.app.name, arguments | masked)
        target = redact(command.removeprefix(f"coterie {endpoint.words} "), _MAX_TARGET)
        if count is not None:
            target += f" count={count}"
        self._access.audit.action(who, endpoint.words, target, outcome, reason)


def _key(name: str, arguments: dict[str, object]) -> bytes:
    return hashlib.sha256(msgspec.json.encode((name, arguments))).digest()


def _decode(endpoint: Endpoint, body: bytes) -> tuple[dict[str, object], str]:
    """Return the arguments in a request body, and the reason that the operator gave for an action."""
    try:
        given = msgspec.json.decode(body or b"{}", type=dict[str, Any])
        reason = msgspec.convert(given.pop("reason", ""), str)
        if "status" in endpoint.arguments.__struct_fields__ and isinstance(given.get("status"), list):
            parse_filter({"status": given["status"]}, now=0)  # Its refusal lists the statuses.
        return msgspec.structs.asdict(msgspec.convert(given, endpoint.arguments)), reason
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidArgument(f"the arguments of {endpoint.function.__name__} are invalid: {error}") from None


@functools.cache
def _files(folders: tuple[Path, ...]) -> dict[str, tuple[bytes, bytes, bytes, bytes]]:
    """Return the content type, ETag, content and gzipped content of each console file, by name.

    All files are loaded up front, so a request never names a path on disk.
    """
    found = {}
    for path in (
        path
        for each in (*folders, Path(__file__).parent.with_name("console"))
        for path in sorted(each.glob("*"))
    ):
        if path.suffix in _TYPES:
            body = path.read_bytes()
            tag = f'W/"{hashlib.sha256(body).hexdigest()[:20]}"'.encode()
            found[path.name] = _TYPES[path.suffix] + b"; charset=utf-8", tag, body, gzip.compress(body, 6)
    return found


async def _send_file(exchange: Exchange, files: Mapping[str, tuple[bytes, bytes, bytes, bytes]]) -> None:
    name = exchange.path.removeprefix("/console/") or "index.html"
    if exchange.method not in {"GET", "HEAD"}:
        await exchange.answer_other_method(b"GET, HEAD, OPTIONS")
    elif exchange.path == "/console":
        await exchange.respond(307, [(b"location", b"console/")], b"")
    elif name not in files:
        raise NotFound(f"the console has no file {name[:100]!r}")
    else:
        kind, tag, body, compressed = files[name]
        headers = [
            (b"content-type", kind),
            (b"etag", tag),
            (b"cache-control", b"no-cache"),
            (b"vary", b"accept-encoding"),
        ]
        if exchange.headers.get(b"if-none-match") == tag:
            await exchange.respond(304, headers, b"")
        elif b"gzip" in exchange.headers.get(b"accept-encoding", b""):
            await exchange.respond(200, [*headers, (b"content-encoding", b"gzip")], compressed)
        else:
            await exchange.respond(200, headers, body)
