"""The functions and classes with which an app declares services, clients and rate limits."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast

from coterie import App
from coterie._core.codec.annotations import signature_of
from coterie._core.kernel.declarations import checked_name
from coterie._core.kernel.rate import Rate
from coterie.access import Who, permissions_of, rule_of
from coterie.errors import InvalidConfiguration

from . import sync_types
from .block import ServiceBlock
from .calling.clients import ClientSpec, make_client
from .catalog import services_of
from .contracts import Export, Provider
from .directory import ServiceInstances
from .exports import ExportBlock
from .resilience import Balancer, Listener, Policy, QueueConfig
from .resilience.block import LimitBlock
from .resilience.shared_rate import SharedRate, WhenUnsure
from .spec import ServiceSpec, admission_of, describe

__all__ = ["Instances", "RateLimit", "check_class", "client", "on_policy", "service", "set_defaults"]

S = TypeVar("S")
L = TypeVar("L", bound=Listener)


def service(
    app: App,
    *,
    name: str | None = None,
    policy: Policy | None = None,
    limit: int | None = None,
    queue: QueueConfig | None = None,
    allow: Who | None = None,
    export: str | Sequence[str] = (),
) -> Callable[[type[S]], type[S]]:
    """Declare a service, so that each public method of the class can be called from anywhere.

    Every node creates one instance of the class, without arguments. If the class is an async context manager,
    the node enters it before serving calls, and exits it after draining.

    `policy` applies to the calls that the service's clients make. `limit` is the number of calls that one
    node handles concurrently. Excess calls wait briefly in a bounded queue, which `queue` configures, and the
    rest are rejected with `Overloaded`. Streams do not count towards the limit. Neither do calls that a node
    makes to itself, because those are part of calls that the node has already admitted.

    `allow` says who may call the methods that have no `@allow`; by default, only the app itself. `export`
    takes a version such as `"1.2"`, or several versions, and opens the service to other apps as far as its
    access rules allow.
    """
    _check_app(app, "service")

    def declare(cls: type[S]) -> type[S]:
        if hasattr(cls, "__coterie_actor__"):
            raise InvalidConfiguration(f"{cls.__name__} is an actor", hint="declare it with @actor(app)")
        spec = describe(cls, name, policy=policy, limit=limit, queue=queue)
        checked_name("a service", spec.name)
        check_class(cls, "service")
        app.use(ServiceBlock)
        services_of(app).services[spec.name] = app.declare("service", spec)
        for method in spec.methods.values():
            permissions_of(app).restrict("call", method.target, rule_of(cls, method.name) or allow)
        if export:
            _export(app, spec, _as_tuple(export))
        return cls

    return declare


def _export(app: App, spec: ServiceSpec, versions: Sequence[str]) -> None:
    if not any(("call", method.target) in permissions_of(app).rules for method in spec.methods.values()):
        raise InvalidConfiguration(
            f"{spec.name} is exported, but no rule lets another app call it",
            hint='add allow=grant(app, Role("partner"), to=["app:NAME"])',
        )
    app.use(ExportBlock)
    app.declare("export", Export(spec.name, versions))


def client(
    declaring: App,
    cls: type[S],
    /,
    *,
    policy: Policy | None = None,
    balancer: Balancer | None = None,
    key: str | None = None,
    app: str = "",
    version: str = "",
    at: str | Sequence[str] = (),
    identity: str = "",
) -> S:
    """Return a client, typed as the service's class, whose calls run on any node that hosts the service.

    `policy` replaces the policies of the service and its methods. `balancer` chooses the node for each call,
    even if the caller's own node hosts the service. The balancer's routing key is the value of the parameter
    that `key` names.

    To call a service that another app exports, pass that app's name as `app`, and the `version` that the
    calling code was written for. If the two apps share no engine, `at` lists the addresses of the other app's
    nodes as `HOST:PORT`. `identity` is a pattern that the certificates of those nodes must match; the default
    is `spiffe://OUR-TRUST-DOMAIN/app/APP/node/*`.

    For an actor, call `for_key(key)` on the client. An actor's client takes no option except `policy`.
    """
    _check_app(declaring, "client")
    catalog = services_of(declaring)
    of_actor = catalog.proxies.get(cls)
    if of_actor is not None:
        routed = any((balancer, key, app, version, at, identity))
        return cast("S", of_actor(declaring, policy=policy, routed=routed))
    if hasattr(cls, "__coterie_actor__"):
        raise InvalidConfiguration(f"the actor {cls.__name__} is not declared", hint="add @actor(app)")
    provider = None
    if app or version or at or identity:
        provider = Provider(app, version, _as_tuple(at), identity)
    known = catalog.find(cls)
    spec = known or describe(cls)
    # A client without options, for a service that is already known, needs no new declaration.
    if known is None or policy or balancer or provider:
        declaring.use(ServiceBlock)
    if provider is None:
        catalog.clients[spec.name] = spec
    else:
        catalog.clients.setdefault(spec.name, spec)
        declaring.use(ExportBlock)
    tuned = None
    if policy is not None or balancer is not None or provider is not None:
        tuned = ClientSpec(service=spec, policy=policy, balancer=balancer, key=key, provider=provider)
        catalog.tuned.append(tuned)
    elif key is not None:
        raise InvalidConfiguration(
            f"the key {key!r} is for a balancer, and there is none",
            hint="for instance balancer=ConsistentHash()",
        )
    return cast("S", make_client(spec, tuned, declaring.presence))


def set_defaults(
    app: App,
    *,
    policy: Policy | None = None,
    limit: int | None = None,
    queue: QueueConfig | None = None,
) -> None:
    """Set defaults for the services and clients of `app` that do not set these options themselves.

    `policy` is the default policy of all clients. `limit` is the number of calls to each service that one
    node handles concurrently, and `queue` configures how excess calls wait.
    """
    app.use(ServiceBlock)
    catalog = services_of(app)
    catalog.policy = policy or catalog.policy
    if limit is not None or queue is not None:
        catalog.admission = admission_of(f"the app {app.name!r}", limit, queue)


def on_policy(app: App) -> Callable[[L], L]:
    """Call the decorated function with each `PolicyEvent` of the clients of `app`, on every node.

    The listener runs in the middle of a call, so it must be quick. Any exception that it raises is logged.
    Every attempt is also an event, so calls become slightly more expensive once a listener is registered.
    """
    _check_app(app, "on_policy")

    def declare(listener: L) -> L:
        app.use(ServiceBlock)
        services_of(app).listeners.append(listener)
        return listener

    return declare


class Instances(ServiceInstances):
    """Service discovery: the nodes that host a service, given its class or name. See `now` and `watch`."""

    def __init__(self, app: App, service: type[object] | str) -> None:
        if ServiceBlock not in app.extensions:
            app.use(ServiceBlock)
        if not isinstance(service, str):
            known = services_of(app).find(service)
            service = service.__name__ if known is None else known.name
        super().__init__(service)


class RateLimit(SharedRate):
    """A cluster-wide rate limit that allows `rate` units per `per` seconds for each key.

    Up to `burst` units may be taken in a single burst. `when_unsure` decides what happens while the engine is
    unreachable: `open` allows every request, and `closed` rejects every request.
    """

    def __init__(
        self,
        app: App,
        name: str,
        *,
        rate: float,
        per: float = 1.0,
        burst: int | None = None,
        when_unsure: WhenUnsure = "open",
    ) -> None:
        if burst is None:
            burst = max(1, round(rate))
        allowed = Rate(rate=rate, per=per, burst=burst)
        super().__init__(checked_name("a rate limit", name), allowed, when_unsure=when_unsure)
        app.use(LimitBlock)
        app.declare("rate limit", self, SharedRate)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingRateLimit: ...


def _check_app(given: object, function: str) -> None:
    if not isinstance(given, App):
        raise InvalidConfiguration(
            f"{function} takes the app first, not {given!r}", hint=f"write {function}(app, ...)"
        )


def _as_tuple(given: Any) -> tuple[str, ...]:
    return tuple(given) if isinstance(given, list | tuple) else (given,)


def check_class(cls: type[Any], what: str) -> None:
    """Raise `InvalidConfiguration` unless a node can instantiate the class without arguments."""
    if inspect.isabstract(cls):
        missing = ", ".join(sorted(cls.__abstractmethods__))
        raise InvalidConfiguration(f"the {what} {cls.__name__} is abstract: it lacks {missing}")
    try:
        signature_of(cls).bind()
    except TypeError as error:
        raise InvalidConfiguration(
            f"the {what} {cls.__name__} is made without arguments, and cannot be: {error}",
            hint="give them defaults; a service opens what it needs in __aenter__, an actor in on_activate",
        ) from None
    except ValueError:
        return  # The class has no signature to check.
