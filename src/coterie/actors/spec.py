"""Describes an actor type, and builds the service and the map that implement it."""

import inspect
from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import Annotated, Any, NamedTuple, TypedDict

import msgspec

from coterie import App, Durability, StrongMap
from coterie._core.codec.annotations import signature_of
from coterie._core.concurrency.synchronous.blocking import Synchronous
from coterie._core.concurrency.synchronous.plain import is_plain
from coterie._core.effects.supervisor import RetryPolicy
from coterie._core.kernel.declarations import checked_name
from coterie._core.kernel.remote_methods import method_in
from coterie._core.ranges import Count, Range, check_known, field_rules, in_seconds
from coterie.access import Who, rule_of
from coterie.errors import InvalidArgument, InvalidConfiguration, NotFound
from coterie.services import Policy, client, service
from coterie.services.calling.clients import with_key
from coterie.services.catalog import services_of
from coterie.services.methods import method_of, typevars_of
from coterie.services.spec import MethodSpec, ServiceSpec, describe_method

from .node_requests import EDITED
from .records import ActorKeys, Moved

KEY = "actor_key"
"""The name of the first parameter of every method of an actor's service, which carries the actor's key."""
_MAX_KEY_BYTES = 200


class ActorOptions(TypedDict, total=False):
    """The options of `@actor`."""

    name: str
    """The name of the actor's service and map. Default: the name of the class."""
    idle_s: Annotated[float | timedelta, Range(above=0)]
    """An actor leaves memory after this many seconds without a call or a reminder. Default: 60."""
    mailbox: Count
    """How many pending messages one actor accepts. Further messages get `Overloaded`. Default: 1,000."""
    max_active: Count
    """How many actors of this type a node keeps in memory. Default: 100,000."""
    reminder_timeout_s: Annotated[float | timedelta, Range(above=0)]
    """How many seconds a reminder or a timer may run. Default: 60."""
    recovery_attempts: Count
    """How many attempts a reminder gets before it is parked. Default: 10.

    The same limit applies to a message that was interrupted after a side effect. Attempts that fail because
    of an outage do not count.
    """
    repeatable: bool
    """Whether the actor's methods are safe to run again from the top.

    If so, they need no journal, and a retry can never diverge from an earlier attempt.
    """
    policy: Policy
    """The policy for calls to the actor, as in `@service`."""
    allow: Who
    """Who may call the methods that have no `@allow`, as in `@service`."""
    durability: Durability
    """The durability that the actor's state requires, as in `app.map`."""


class ActorClass(NamedTuple):
    """A subclass of `Actor[State]`, with the state type, methods and hooks that it defines."""

    cls: type[object]
    state_type: Any
    methods: tuple[str, ...]
    """The names of the methods that clients can call."""
    hooks: frozenset[str]
    """The hooks that the class overrides, out of `on_activate` and `on_passivate`."""


class ActorMethod(msgspec.Struct, frozen=True, eq=False):
    """A method of an actor. `spec` describes the method without the key parameter."""

    name: str
    spec: MethodSpec
    call: Callable[..., Coroutine[Any, Any, object]]
    """Calls the method. It takes the actor, followed by all arguments positionally."""
    reentrant: bool
    deduplicated: bool
    group_commit: bool
    """Whether the method may run on state that is not saved yet."""


class ActorSpec:
    """Describes an actor type. Creating an `ActorSpec` declares the type's service and map in `app`."""

    def __init__(self, app: App, actor: ActorClass, options: ActorOptions) -> None:
        """Only Coterie calls this constructor."""
        _check_options(options)
        cls = actor.cls
        self.cls: type[Any] = cls
        self.name: str = checked_name("an actor", options.get("name", cls.__name__))
        self._keys: ActorKeys = ActorKeys(app.name, self.name)
        self.idle_s: float = in_seconds(options.get("idle_s", 60.0))
        self.mailbox: int = options.get("mailbox", 1000)
        self.max_active: int = options.get("max_active", 100_000)
        self.reminder_timeout_s: float = in_seconds(options.get("reminder_timeout_s", 60.0))
        self.retry: RetryPolicy = RetryPolicy(attempts=options.get("recovery_attempts", 10))
        self.repeatable: bool = options.get("repeatable", False)
        self._hooks: frozenset[str] = actor.hooks
        self._methods: dict[str, ActorMethod] = {}
        stubs = {name: self._stub(self._method(name)) for name in actor.methods}
        facade = type(self.name, (), {"__doc__": cls.__doc__, **stubs})
        service(app, policy=options.get("policy"), allow=options.get("allow"))(facade)
        self._service: ServiceSpec = services_of(app).services[self.name]
        self._states: StrongMap[Any] = app.map(
            self.name, actor.state_type, durability=options.get("durability", Durability.NONE)
        )
        # An actor in memory must reload its state after an operator edits the map.
        self._states._after_edit = EDITED.ask_all
        self._presence = app._presence
        self._client = self._reference(client(app, facade))
        services_of(app).proxies[cls] = self.client

    def __repr__(self) -> str:
        return f"the actor {self.name}"

    def _method(self, name: str) -> ActorMethod:
        """Return a method, public or not; raise `NotFound` if this version of the class lacks it."""
        if name not in self._methods:
            function = method_of(self.cls, name) if hasattr(self.cls, name) else None
            if function is None:
                raise NotFound(f"{self} has no method {name!r}")
            # A plain function runs on a thread, which could continue to change the state after its turn.
            if is_plain(function):
                raise InvalidConfiguration(
                    f"{self.name}.{name} is not `async def`",
                    hint="make it async, or rename it with a leading underscore to keep it private",
                )
            spec = describe_method(self.name, name, function, typevars_of(self.cls, name))
            if spec.streaming:
                raise InvalidConfiguration(
                    f"{spec.target} is a stream, which would block its actor", hint="emit events to a topic"
                )
            outer = getattr(self.cls, name)
            reentrant = hasattr(outer, "__coterie_reentrant__")
            deduplicated = not reentrant and spec.keeps_replies == spec.idempotent
            group_commit = hasattr(outer, "__coterie_group_commit__")
            call = _positional(outer)
            self._methods[name] = ActorMethod(name, spec, call, reentrant, deduplicated, group_commit)
        return self._methods[name]

    def _method_at(self, target: str) -> ActorMethod:
        """Return the method that a target such as `Cart.add(sku)` names."""
        return self._method(method_in(target).partition(".")[2])

    def _stub(self, method: ActorMethod) -> object:
        """Return a stub for the service, with the key parameter followed by the method's parameters."""

        async def refuse(*_: object) -> None:
            raise Moved("the node is still starting")

        spec = method.spec
        kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
        if any(each.name == KEY for each in spec.parameters):
            raise InvalidConfiguration(f"{spec.target}: the parameter name {KEY!r} is reserved")
        stub: Any = refuse
        marks = vars(getattr(self.cls, method.name)).items()
        vars(stub).update({name: mark for name, mark in marks if name.startswith("__coterie_")})
        rule = rule_of(self.cls, method.name)
        if rule is not None:
            stub.__coterie_allow__ = rule
        own = [inspect.Parameter(each.name, kind, default=each.default) for each in spec.parameters]
        stub.__signature__ = inspect.Signature([*(inspect.Parameter(n, kind) for n in ("self", KEY)), *own])
        stub.__annotations__ = {KEY: str, **{p.name: p.type for p in spec.parameters}, "return": spec.returns}
        stub.__name__ = method.name
        stub.__doc__ = spec.doc
        return stub

    def client(self, app: App, *, policy: Policy | None, routed: bool) -> Any:
        """Return a client. `routed` means that the caller asked for a balancer or another app: an error."""
        if routed:
            raise InvalidConfiguration(
                f"a client of {self} accepts only the option policy",
                hint="for_key(key) decides where a call goes",
            )
        if policy is None:
            return self._client
        return self._reference(client(app, self._service.cls, policy=policy))

    def _reference(self, plain: object) -> object:
        """Return an actor reference that passes its key to each method of the service client `plain`."""
        methods = {name: with_key(plain, name) for name in self._service.methods}
        return type(self.name, (_Reference,), {"__slots__": (), "_presence": self._presence, **methods})(None)

    def _checked_key(self, key: object) -> str:
        """Return `key`, or raise `InvalidArgument` if it cannot be the key of an actor."""
        if not isinstance(key, str) or not key.isprintable() or not 0 < len(key.encode()) <= _MAX_KEY_BYTES:
            raise InvalidArgument(
                f"the key of {self} must be 1 to {_MAX_KEY_BYTES} bytes of printable text, got {key!r:.60}",
                hint=f"call it as client(app, {self.cls.__name__}).for_key(key)" if key is None else None,
            )
        return key


class _Reference(Synchronous):
    __slots__ = ("key",)

    def __init__(self, key: str | None) -> None:
        self.key = key

    def __repr__(self) -> str:
        return f"{type(self).__name__}[{self.key!r}]"

    def for_key(self, key: str) -> _Reference:
        return type(self)(key)


def _positional(function: Callable[..., Any]) -> Callable[..., Any]:
    _, *parameters = signature_of(function).parameters.values()
    if all(each.kind is not each.KEYWORD_ONLY for each in parameters):
        return function
    names = [each.name for each in parameters]
    return lambda actor, *arguments: function(actor, **dict(zip(names, arguments, strict=True)))


def _check_options(options: ActorOptions) -> None:
    known = field_rules(ActorOptions)
    for name, value in options.items():
        check_known(name, known, f"@actor has no option {name!r}")
        field = known[name]
        field.check(f"{name} of an actor", in_seconds(value) if field.is_duration(name) else value)
