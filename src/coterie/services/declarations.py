"""How an app declares services, clients and errors."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast, overload

from coterie.errors import InvalidConfiguration
from coterie._core.kernel.declarations import Declarations, checked_name
from coterie.access.rules import Rule, Who
from coterie._core.ports.annotations import signature_of
from coterie._core.ports.codec import PayloadCodec, PayloadHook
from .resilience import AdaptiveLimitConfig, Balancer, Policy, QueueConfig
from .client import ClientSpec, make_client
from .contracts import Export, Provider
from .instances import Instances
from coterie._core.kernel.error_registry import ErrorRegistry
from .spec import Admission, ServiceSpec, admission_of, describe

__all__ = ["ServiceDeclarations", "check_class", "rule_of"]

S = TypeVar("S")
E = TypeVar("E", bound=type[Exception])


class ServiceDeclarations(Declarations):
    """The methods of an app for services, clients and errors, and its default policy and limit."""

    def __init__(
        self,
        name: str,
        *,
        policy: Policy | None = None,
        limit: int | AdaptiveLimitConfig | None = None,
        queue: QueueConfig | None = None,
        payload_codec: PayloadCodec | None = None,
    ) -> None:
        super().__init__(name)
        self.payload_hook: PayloadHook = PayloadHook(payload_codec)
        self.policy: Policy | None = policy
        """The policy of all clients, unless a service, a method or a client has its own."""
        self.admission: Admission | None = None
        """The limit of each service that has none of its own."""
        if limit is not None or queue is not None:
            self.admission = admission_of(f"the app {name!r}", limit, queue)
        self.clients: dict[str, ServiceSpec] = {}
        """The services that have a client, whether or not this app hosts them."""
        self.actor_clients: dict[type, Callable[..., Any]] = {}
        """What makes the clients of each class of actors."""
        self.tuned: list[ClientSpec] = []
        """Clients with a policy or a balancer of their own."""
        self.errors: ErrorRegistry = ErrorRegistry()

    @property
    def services(self) -> Mapping[str, ServiceSpec]:
        """The services that each node hosts, by name."""
        return self.declared(ServiceSpec)

    def instances(self, service: type[Any] | str) -> Instances:
        """Return the nodes that offer a service, given its class or name: see `now()` and `watch()`."""
        if isinstance(service, str):
            return Instances(service)
        known = (*self.services.values(), *self.clients.values())
        return Instances(next((spec.name for spec in known if spec.cls is service), service.__name__))

    @overload
    def service(self, cls: type[S]) -> type[S]: ...
    @overload
    def service(
        self,
        *,
        name: str | None = None,
        policy: Policy | None = None,
        limit: int | AdaptiveLimitConfig | None = None,
        queue: QueueConfig | None = None,
        allow: Who | None = None,
        export: str | Sequence[str] = (),
    ) -> Callable[[type[S]], type[S]]: ...
    def service(
        self,
        cls: type[S] | None = None,
        *,
        name: str | None = None,
        policy: Policy | None = None,
        limit: int | AdaptiveLimitConfig | None = None,
        queue: QueueConfig | None = None,
        allow: Who | None = None,
        export: str | Sequence[str] = (),
    ) -> Any:
        """Declare a service: each public `async def` method of the class can be called from anywhere.

        Every node makes one instance, without arguments. If the class is an async context manager, the node
        enters it before it serves, and leaves it after it has drained. `policy` is for the calls of its
        clients. `limit` is how many calls one node answers at once: a number, or learned from latency. Some
        further calls wait for a moment, as `queue` says, and all others are refused (`Overloaded`). The limit
        does not count streams, nor calls that the node makes to itself, since those are a part of calls that
        it has admitted already.

        `allow` says who may call the methods that have no `@allow`; by default, only the app itself.
        With `export`, a version such as `"1.2"` or several, other apps may call it as its rules allow.
        """

        def declare(cls: type[S]) -> type[S]:
            if hasattr(cls, "__coterie_actor__"):
                raise InvalidConfiguration(f"{cls.__name__} is an actor", hint="declare it with @app.actor")
            spec = describe(cls, name, policy=policy, limit=limit, queue=queue)
            checked_name("a service", spec.name)
            check_class(cls, "service")
            self.declare("service", spec)
            cls.__coterie_identity__ = lambda _: spec.name  # type: ignore[attr-defined] # see `Captures`
            for method in spec.methods.values():
                self.restrict("call", method.target, rule_of(cls, method.name) or allow)
            if export:
                self._export(spec, _as_tuple(export))
            return cls

        return declare if cls is None else declare(cls)

    def _export(self, spec: ServiceSpec, versions: Sequence[str]) -> None:
        if not any(("call", method.target) in self.rules for method in spec.methods.values()):
            raise InvalidConfiguration(
                f"{spec.name} is exported, but no rule lets another app call it",
                hint='add allow=app.grant(Role("partner"), to=["app:NAME"])',
            )
        self.features.add("exports")
        self.declare("export", Export(spec.name, versions))

    def client(
        self,
        cls: type[S],
        *,
        policy: Policy | None = None,
        balancer: Balancer | None = None,
        key: str | None = None,
        app: str = "",
        version: str = "",
        at: str | Sequence[str] = (),
        identity: str = "",
    ) -> S:
        """Return a client of a service, typed as the service. Its calls run on any node that has the service.

        `policy` replaces those of the service and its methods. `balancer` chooses the node, even if the
        caller's own hosts the service; it gets the value of the parameter called `key`.

        For a service that another app exports, give that `app` and the `version` that this code was written
        for. If the apps share no engine, `at` has the addresses of its nodes, `HOST:PORT`. `identity` is a
        pattern for their certificates; by default `spiffe://OUR-TRUST-DOMAIN/app/APP/node/*`.

        For an actor, call `for_key(key)` on the client. It takes no option but `policy`.
        """
        if (of_actor := self.actor_clients.get(cls)) is not None:
            routed = any((balancer, key, app, version, at, identity))
            return cast("S", of_actor(self, policy=policy, routed=routed))
        if hasattr(cls, "__coterie_actor__"):
            raise InvalidConfiguration(f"the actor {cls.__name__} is not declared", hint="add @app.actor")
        provider = (
            Provider(app, version, _as_tuple(at), identity) if app or version or at or identity else None
        )
        known = (*self.services.values(), *self.clients.values())
        spec = next((spec for spec in known if spec.cls is cls), None) or describe(cls)
        if provider is None:
            self.clients[spec.name] = spec
        else:
            self.clients.setdefault(spec.name, spec)
            self.features.add("exports")
        tuned = None
        if policy is not None or balancer is not None or provider is not None:
            tuned = ClientSpec(service=spec, policy=policy, balancer=balancer, key=key, provider=provider)
            self.tuned.append(tuned)
        elif key is not None:
            raise InvalidConfiguration(
                f"the key {key!r} is for a balancer, and there is none",
                hint="for instance balancer=ConsistentHash()",
            )
        return cast("S", make_client(spec, tuned, self.presence))

    @overload
    def error(self, cls: E) -> E: ...
    @overload
    def error(self, *, status: int = 400, name: str | None = None) -> Callable[[E], E]: ...
    def error(self, cls: E | None = None, *, status: int = 400, name: str | None = None) -> Any:
        """Declare an exception, so that callers on other nodes get it as the same type.

        `status` is its HTTP status. The types of its `args`, or of its fields if it is a dataclass, must be
        types that can be sent.
        """

        def declare(cls: E) -> E:
            self.errors.register(cls, status=status, name=name)
            return cls

        return declare if cls is None else declare(cls)


def _as_tuple(given: Any) -> tuple[str, ...]:
    return tuple(given) if isinstance(given, list | tuple) else (given,)


def rule_of(cls: type[Any], name: str) -> Rule | None:
    """Return the `@allow` of a method, or else of the method that it overrides."""
    for base in cls.__mro__:
        marked = inspect.unwrap(vars(base).get(name, object), stop=lambda f: hasattr(f, "__coterie_allow__"))
        if hasattr(marked, "__coterie_allow__"):
            return cast("Rule", marked.__coterie_allow__)
    return None


def check_class(cls: type[Any], what: str) -> None:
    """Raise `InvalidConfiguration` unless a node can make an instance of the class without arguments."""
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
