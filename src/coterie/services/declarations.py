"""The functions and classes with which an app declares services, clients and rate limits."""

import inspect
from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import TYPE_CHECKING, Any, cast

from coterie import App, Workflow
from coterie._core.codec.annotations import signature_of
from coterie._core.kernel.declarations import checked_name
from coterie._core.kernel.rate import Rate
from coterie.access import Who, permissions_of, rule_of
from coterie.errors import InvalidConfiguration

from . import sync_types
from .apps.exported import ExportedRuns, service_class
from .apps.providers import Provider, Token
from .apps.remote import RemoteWorkflow
from .block import ServiceBlock
from .calling.clients import ClientSpec, make_client
from .catalog import services_of
from .directory import ServiceInstances
from .resilience import Balancer, Listener, Policy, QueueConfig
from .resilience.block import LimitBlock
from .resilience.shared_rate import SharedRate, WhenUnsure
from .spec import admission_of, describe


def service[S](
    app: App,
    *,
    name: str | None = None,
    policy: Policy | None = None,
    limit: int | None = None,
    queue: QueueConfig | None = None,
    allow: Who | None = None,
) -> Callable[[type[S]], type[S]]:
    """Declare a service, so that each public method of the class can be called from anywhere.

    Every node creates one instance of the class, without arguments. If the class is an async context manager,
    the node enters it before serving calls, and exits it after draining.

    Args:
        app: The app that declares it.
        name: The name of the service. By default, the name of the class.
        policy: The timeout, retries and circuit breaker of the service's clients.
        limit: How many calls one node handles concurrently. Streams do not count. Neither do calls that a
            node makes to itself, because those are part of calls that it has already admitted.
        queue: How excess calls wait. Those that do not fit or wait too long are rejected with `Overloaded`.
        allow: Who may call the methods that have no `@allow`; by default, only the app itself. That is also
            how a service is opened to another app.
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
        return cls

    return declare


def client[S](
    declaring: App,
    cls: type[S],
    /,
    *,
    policy: Policy | None = None,
    balancer: Balancer | None = None,
    key: str | None = None,
    app: str = "",
    at: str | None = None,
    token: Token | None = None,
) -> S:
    """Return a client, typed as the service's class, whose calls run on any node that hosts the service.

    For an actor, call `for_key(key)` on the client. An actor's client takes no option except `policy`.

    Args:
        declaring: The app that makes the calls.
        cls: The class of the service. For another app, a copy with the same name and signatures will do.
        policy: Replaces the policies of the service and its methods.
        balancer: Chooses the node for each call, even if the caller's own node hosts the service.
        key: The name of the parameter whose value is the balancer's routing key.
        app: The name of the other app that provides the service. Calls then go to its HTTP gateway.
        at: The base URL of that gateway. By default, it is `COTERIE_APP_NAME_URL`, or else `url` in the table
            `[services.apps.NAME]` of coterie.toml.
        token: The bearer token for that app, or a function, `async` or not, that returns it. The function is
            called for each request, so it should cache the token. By default, the token is in the settings
            `token` or `token_file`.
    """
    _check_app(declaring, "client")
    catalog = services_of(declaring)
    of_actor = catalog.proxies.get(cls)
    if of_actor is not None:
        routed = any((balancer, key, app, at, token))
        return cast("S", of_actor(declaring, policy=policy, routed=routed))
    if hasattr(cls, "__coterie_actor__"):
        raise InvalidConfiguration(f"the actor {cls.__name__} is not declared", hint="add @actor(app)")
    provider = _provider_of(app, at, token, has_balancer=balancer is not None)
    known = catalog.find(cls)
    spec = known or describe(cls)
    # A client without options, for a service that is already known, needs no new declaration.
    if known is None or policy or balancer or provider:
        declaring.use(ServiceBlock)
    if provider is None:
        catalog.clients[spec.name] = spec
    tuned = None
    if policy is not None or balancer is not None or provider is not None:
        tuned = ClientSpec(service=spec, policy=policy, balancer=balancer, key=key, provider=provider)
        catalog.tuned.append(tuned)
    if key is not None and balancer is None:
        raise InvalidConfiguration(
            f"key={key!r} requires a balancer",
            hint="for instance balancer=ConsistentHash()",
        )
    return cast("S", make_client(spec, tuned, declaring._presence))


def _provider_of(app: str, at: str | None, token: Token | None, *, has_balancer: bool) -> Provider | None:
    if not app:
        if at is not None or token is not None:
            raise InvalidConfiguration("at= and token= need the name of the other app", hint='add app="NAME"')
        return None
    if has_balancer:
        raise InvalidConfiguration(
            f"a client of the app {app!r} cannot have a balancer",
            hint="the load balancer at that app's URL chooses the replica",
        )
    return Provider(app, at, token)


def export_workflow[W: Workflow[..., Any]](app: App, *, allow: Who | None = None) -> Callable[[W], W]:
    """Let other apps start a workflow or a task, wait for it, and cancel it. See `remote_workflow`.

        @export_workflow(app, allow=PARTNER)
        @app.workflow
        async def ship(order: str) -> Parcel: ...

    This declares a service, here `ship_runs`. A run acts for the app that has started it, and other callers
    cannot see it. Export only the newest version of a workflow.

    Args:
        app: The app that declares it.
        allow: Who may call that service.
    """
    _check_app(app, "export_workflow")

    def declare(workflow: W) -> W:
        if app.declared(Workflow).get(getattr(workflow, "name", "")) is not workflow:
            raise InvalidConfiguration(
                f"{workflow!r} is not a task or a workflow of the app {app.name!r}",
                hint="put @export_workflow above @app.task or @app.workflow",
            )
        if workflow._definition.keep_s is not None:
            raise InvalidConfiguration(
                f"the exported task {workflow.name!r} must not set keep_s",
                hint="remove keep_s: other apps poll for the result, so the run must be kept",
            )
        service(app, allow=allow)(
            service_class(workflow._definition.base, workflow._definition.arguments.type, workflow)
        )
        return workflow

    return declare


def remote_workflow[**P, R](
    declaring: App, /, *, app: str, at: str | None = None, token: Token | None = None
) -> Callable[[Callable[P, Coroutine[Any, Any, R]]], RemoteWorkflow[P, R]]:
    """Declare a workflow or a task that another app exports. The function's body never runs.

        @remote_workflow(app, app="shipping")
        async def ship(order: str) -> Parcel: ...

        parcel = await step(ship, order)

    As a step, the remote run is a child: it starts once, the step gets its result or its error, and a
    cancellation or the step's `timeout_s` cancels it. The parent holds no thread or connection while it
    waits. It notices the end of the run within a quarter of the time that it has waited, and at most five
    minutes. `step(ship.start, order)` starts the run without waiting.

    Args:
        declaring: The app that starts the runs.
        app: The name of the other app.
        at: The base URL of its gateway, as for `client`.
        token: The bearer token for it, as for `client`.
    """
    _check_app(declaring, "remote_workflow")
    checked_name("the called app", app)

    def connect(name: str, arguments: type[object]) -> ExportedRuns[Any]:
        return client(declaring, service_class(name, arguments), app=app, at=at, token=token)

    return lambda function: RemoteWorkflow(function, declaring, app, connect)


def set_defaults(
    app: App,
    *,
    policy: Policy | None = None,
    limit: int | None = None,
    queue: QueueConfig | None = None,
) -> None:
    """Set defaults for the services and clients of `app` that do not set these options themselves.

    Args:
        app: The app whose defaults are set.
        policy: The default policy of all clients.
        limit: How many calls to each service one node handles concurrently.
        queue: How excess calls wait. Those that do not fit or wait too long are rejected with `Overloaded`.
    """
    app.use(ServiceBlock)
    catalog = services_of(app)
    catalog.policy = policy or catalog.policy
    if limit is not None or queue is not None:
        catalog.admission = admission_of(f"the app {app.name!r}", limit, queue)


def on_policy[L: Listener](app: App) -> Callable[[L], L]:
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
        if ServiceBlock not in app._extensions:
            app.use(ServiceBlock)
        if not isinstance(service, str):
            known = services_of(app).find(service)
            service = service.__name__ if known is None else known.name
        super().__init__(service)


class RateLimit(SharedRate):
    """A cluster-wide rate limit that allows `rate` units per `per` seconds for each key.

    Args:
        app: The app that declares it.
        name: The name of the limit, unique in the app.
        rate: The units that are allowed in each period.
        per: The period in seconds.
        burst: The most units that may be taken at once.
        when_unsure: While the engine is unreachable, `closed` rejects every request, and `open` allows it.
    """

    def __init__(
        self,
        app: App,
        name: str,
        *,
        rate: float,
        per: float | timedelta = 1.0,
        burst: int | None = None,
        when_unsure: WhenUnsure = "closed",
    ) -> None:
        if burst is None:
            burst = max(1, round(rate))
        allowed = Rate(rate=rate, per=per, burst=burst)
        super().__init__(checked_name("a rate limit", name), allowed, when_unsure=when_unsure)
        app.use(LimitBlock)
        app.declare("rate limit", self, SharedRate)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingRateLimit:
            """The same object for code that is not `async`. Its methods block."""
            ...


def _check_app(given: object, function: str) -> None:
    if not isinstance(given, App):
        raise InvalidConfiguration(
            f"the first argument of {function} must be the app, got {given!r}",
            hint=f"write {function}(app, ...)",
        )


def check_class(cls: type[Any], what: str) -> None:
    """Raise `InvalidConfiguration` unless a node can instantiate the class without arguments."""
    if inspect.isabstract(cls):
        missing = ", ".join(sorted(cls.__abstractmethods__))
        raise InvalidConfiguration(f"the {what} {cls.__name__} is abstract: it lacks {missing}")
    try:
        signature_of(cls).bind()
    except TypeError as error:
        raise InvalidConfiguration(
            f"the constructor of the {what} {cls.__name__} must not require arguments: {error}",
            hint="give them defaults; a service opens what it needs in __aenter__, an actor in on_activate",
        ) from None
    except ValueError:
        return  # The class has no signature to check.
