"""Calls between apps. A node of another app reaches exported services only, as the principal `app:NAME`.

Such a call names both apps and the version in its target: `web>billing@1.2/Billing.charge`.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from fnmatch import translate
from typing import Any, ClassVar, cast

import msgspec

from coterie import Principal
from coterie._core.cluster.membership.membership import Membership
from coterie._core.codec.values import UNREADABLE
from coterie._core.effects.outcomes import withheld
from coterie._core.kernel.channels import Channels
from coterie._core.kernel.runtime import Runtime
from coterie._core.node.extensions import Extension
from coterie._core.ports.context import Metadata, context_of
from coterie._core.ports.wire import Channel, Failure, Handlers, Request
from coterie._core.telemetry.tracing import carrier_in
from coterie.errors import (
    InvalidArgument,
    InvalidConfiguration,
    NotFound,
    Outcome,
    PermissionDenied,
    RemoteError,
)
from coterie.peers import PeersBlock
from coterie.peers.tls.credentials import NodeCredentials

from .catalog import services_of
from .contracts import VERSION, ClientRoute, Export, Provider
from .directory import ServiceDirectory, ServiceEndpoint
from .serving.dispatch import CallDispatcher
from .settings import ServiceSettings

__all__ = ["ExportBlock"]

_TARGET = re.compile(rf"([\w-]{{1,64}})>([\w-]{{1,64}})@({VERSION})/(.*)", re.ASCII | re.DOTALL)
_TRUST_DOMAIN = re.compile(r"spiffe://[\w.-]+/")
_NOT_ISOLATED = "without certificates, an app that can call the exports has full access to this app"

_log = logging.getLogger("coterie.security")


class ExportBlock(Extension):
    """Restricts other apps to this app's exported services, and routes this app's calls to theirs.

    The block is active if the app exports a service, calls another app, or sets `tls_peers`.
    """

    name = "exports"
    uses: ClassVar[tuple[type[Extension], ...]] = (PeersBlock,)
    order = 32

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._credentials = credentials = cast("NodeCredentials | None", runtime.ports.credentials)
        self._isolated = credentials is not None and not credentials.from_key
        self._routes: list[_Route] = []
        for client in services_of(runtime.app).tuned:
            if client.provider is not None:
                route = _Route(runtime, client.service.name, client.provider)
                runtime.bindings[ClientRoute, client] = route
                self._routes.append(route)

    async def open(self) -> None:
        if self.runtime.node:
            wire = self.runtime.block(PeersBlock)
            wire.guard = lambda handlers: _Guard(self.runtime, self._credentials, handlers).handlers()
        credentials = self._credentials
        if credentials is not None:
            peers = self.runtime.config.of(ServiceSettings).tls_peers.replace(",", " ").split()
            credentials.peers = (*credentials.peers, *peers)
            providers = [(each, _identity_of(each.provider, credentials)) for each in self._routes]
            # Only the app that we mean may answer at an address, so that no peer can pose as another.
            credentials.expect(
                "providers", lambda at: [identity for route, identity in providers if at in route]
            )
            credentials.expect("unregistered", lambda _: credentials.members)
        if self.runtime.node and "warning" in self.status():
            _log.warning(
                "%s. If its team should not have that, give each app its own certificates", _NOT_ISOLATED
            )
        for route in self._routes:
            await self.runtime.with_engine(route.open)

    async def close(self) -> None:
        for route in self._routes:
            await route.close()

    def status(self) -> Mapping[str, object]:
        app = self.runtime.app
        config = self.runtime.config
        status = {name: " and ".join(each.versions) for name, each in app.declared(Export).items()}
        if status and not self._isolated and config.cluster_key:
            status["warning"] = _NOT_ISOLATED
        return status


def _identity_of(provider: Provider, credentials: NodeCredentials) -> str:
    """Return the identity pattern that the TLS certificates of another app's nodes must match."""
    if provider.identity:
        return provider.identity
    domain = _TRUST_DOMAIN.match(credentials.identity)
    if domain:
        return f"{domain[0]}app/{provider.app}/node/*"
    raise InvalidConfiguration(
        f"{credentials.identity} is not a SPIFFE ID, so the identity of the app {provider.app} is unknown",
        hint="name the one in its certificates: client(app, ..., identity=...)",
    )


class _Guard:
    """Wraps a node's wire handlers, so that other apps can call only the exported services."""

    def __init__(self, runtime: Runtime, credentials: NodeCredentials | None, inner: Handlers) -> None:
        members = [] if credentials is None else [*credentials.members]
        if credentials is None or credentials.from_key:
            members.append("")  # A connection without TLS has no identity.
        self._members = re.compile("|".join(map(translate, members)))
        domain = _TRUST_DOMAIN.match("" if credentials is None else credentials.identity)
        self._apps: re.Pattern[str] | None = None
        if domain:
            self._apps = re.compile(rf"{re.escape(domain[0])}app/([^/]+)/node/")
        self._app = runtime.app.name
        self._exports = runtime.app.declared(Export)
        self._inner = inner
        self._runtime = runtime

    def handlers(self) -> Handlers:
        return msgspec.structs.replace(
            self._inner, request=self._request, stream=self._stream, takes_datagrams_of=self._is_member
        )

    def _is_member(self, identity: str) -> bool:
        return self._members.match(identity) is not None

    def _principal(self, identity: str, claimed: str) -> Principal:
        """Return the caller's principal. A certificate's app name counts only in our trust domain."""
        certified = self._apps.match(identity) if self._apps else None
        if certified:
            return Principal("app", certified[1])
        if self._is_member(identity):
            return Principal("app", claimed)
        return Principal("cert", identity)

    def _request(self, request: Request) -> Coroutine[Any, Any, bytes]:
        if self._admit(request):
            return self._answer(request)
        return self._inner.request(request)

    def _stream(self, request: Request) -> AsyncGenerator[bytes, None]:
        if self._admit(request):
            return self._items(request)
        return self._inner.stream(request)

    async def _answer(self, request: Request) -> bytes:
        with self._hiding_bugs():
            return await self._inner.request(request)

    async def _items(self, request: Request) -> AsyncGenerator[bytes, None]:
        with self._hiding_bugs():
            async with aclosing(self._inner.stream(request)) as items:
                async for item in items:
                    yield item

    @contextmanager
    def _hiding_bugs(self) -> Iterator[None]:
        """Hide the message and the traceback of an undeclared error from the calling app."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - logged, and sent to the caller
            failure = self._inner.failure(error)
            if failure.code == RemoteError.code:
                failure = Failure(failure.code, f"an internal error of {self._app}; its log has the details")
            else:
                message = withheld(error)
                if message:
                    failure.message = message
                    failure.hint = ""
            raise failure from None

    def _admit(self, request: Request) -> bool:
        """Return whether a request is for an export. If so, authorize it and rewrite it as a local call."""
        parts = _TARGET.fullmatch(request.target)
        if parts is None:
            if self._is_member(request.identity):
                return False
            raise PermissionDenied(
                f"{request.identity} may only call the services that {self._app} exports",
                hint=f"use client(app, ..., app={self._app!r}, version=...), or add it to tls_members",
            )
        caller, provider, version, target = parts.groups()
        who = self._principal(request.identity, caller)
        method = target.partition("(")[0]
        export = self._exports.get(method.partition(".")[0])
        if export is None or provider != self._app:
            raise _not_here(f"this node of {self._app} does not export {method[:200]!r} of {provider}")
        if not export.satisfies(version):
            raise _not_here(
                f"{provider} exports {export.name} {' and '.join(export.versions)}, not {version}"
            )
        authorizer = self._runtime.app.authorizer
        reason = authorizer.admit(who, "call", method)
        if reason:
            raise authorizer.denial(self._runtime.audit, who, "call", method, reason)
        dispatcher = self._runtime.bindings.get(CallDispatcher)
        spec = None if dispatcher is None else dispatcher.method(method)
        if spec is not None:
            try:
                spec.arguments_json.screen.msgpack(request.body)
            except UNREADABLE as error:
                raise InvalidArgument(f"{self._app} refuses the arguments: {error}") from None
        metadata = request.metadata or Metadata()
        request.target = target
        # A request id is free text that would appear in this app's logs.
        request.metadata = msgspec.structs.replace(
            metadata,
            context=context_of(carrier_in((metadata.context or {}).items()), who),
            callers=(),
            caller=None,
        )
        return True


def _not_here(message: str) -> Failure:
    """Return a `NotFound` that makes the caller try other nodes, which may already have been upgraded."""
    return Failure(NotFound.code, message, outcome=Outcome.NOT_APPLIED, refused=True)


class _Route(Channels):
    """One client's connections to the nodes of another app, and its directory of those nodes."""

    def __init__(self, runtime: Runtime, service: str, provider: Provider) -> None:
        ports = runtime.ports
        super().__init__(ports.wire)
        self.provider = provider
        self.serving: Mapping[str, Sequence[ServiceEndpoint]] = {
            service: tuple(ServiceEndpoint(each, each) for each in provider.addresses)
        }
        self._prefix = f"{runtime.app.name}>{provider.app}@{provider.version}/"
        self._members = Membership(
            ports.store,
            f"{provider.app}/member/",
            clock=ports.clock,
            entropy=ports.entropy,
            lease_s=runtime.lease_s,
            on_event=self._refresh,
        )
        self.wait_changed = self._members.wait_changed

    def __missing__(self, address: str) -> Channel:
        channel = self[address] = _Prefixed(self._wire.connect(address), self._prefix)
        return channel

    def _refresh(self, _event: object) -> None:
        self.serving = ServiceDirectory(self._members).serving
        self.retain(each.address for each in self._members.view.members.values())

    async def open(self) -> None:
        if not self.provider.addresses:
            await self._members.start()

    async def close(self) -> None:
        await asyncio.gather(self._members.close(), super().close())


class _Prefixed:
    """A channel that prefixes each request's method name with the two apps and the export's version."""

    def __init__(self, inner: Channel, prefix: str) -> None:
        self._inner = inner
        self._prefix = prefix

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def request(self, target: str, body: bytes, **options: Any) -> Coroutine[Any, Any, bytes]:
        return self._inner.request(self._prefix + target, body, **options)

    def stream(self, target: str, body: bytes, **options: Any) -> AsyncIterator[bytes]:
        return self._inner.stream(self._prefix + target, body, **options)
