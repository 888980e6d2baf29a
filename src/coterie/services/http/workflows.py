"""Serves the configured workflows at `/workflows/NAME/...`, by wrapping each in a gateway-only service.

The services' methods use ordinary run handles on behalf of the caller, so access rules and run ownership
apply as usual. The docstrings of those methods appear in the OpenAPI document.
"""

import inspect
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import aclosing
from datetime import datetime
from typing import Any

import msgspec

from coterie import NodeConfig, Query, RunStatus, Signal, Workflow
from coterie._core.codec.digests import canonical_digest
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import current
from coterie._core.runs.state import Status
from coterie._core.runs.watching import watch_records
from coterie._core.tasks.updates import Update
from coterie._ops.http.access import Access
from coterie._ops.http.exchange import Exchange
from coterie.access import MEMBERS, Permissions
from coterie.errors import InvalidArgument, InvalidConfiguration

from ..catalog import services_of
from ..serving.dispatch import CallDispatcher
from ..settings import ServiceSettings
from ..spec import MethodSpec, ServiceSpec, describe_method

_BY_KEY = "key:"
"""The prefix of run and message ids that are derived from a request's idempotency key."""
_SETTING = "[services.workflows]"

_Method = tuple[Any, dict[object, object]]
"""A bound method, and the types that its type variables stand for."""


class StartedRun(msgspec.Struct, frozen=True):
    """A run of a workflow that has been started, now or before."""

    id: str


class RunState(msgspec.Struct, frozen=True):
    """Where a run of a workflow is. If it has failed, `result` says why."""

    id: str
    status: Status
    started: datetime
    ended: datetime | None
    waits_for: tuple[str, ...]


class _Calls[A, R]:
    """The HTTP methods that start, inspect and cancel runs of a workflow that takes `A` and returns `R`."""

    def __init__(self, workflow: Workflow[..., R], served: Collection[str]) -> None:
        self._workflow = workflow
        self._served = served

    async def start(self, arguments: A, id: str | None = None) -> StartedRun:  # noqa: A002
        """Start a run.

        With the same `id`, or else the same `Idempotency-Key`, a repeated request finds the first run.
        """
        if id is not None and id.startswith(_BY_KEY):
            raise InvalidArgument(f"ids that begin with {_BY_KEY!r} are reserved", hint="choose another id")
        run_id = id
        if run_id is None:
            run_id = _id_of_request() or None
        starter = self._workflow.options(id=run_id)
        given = {
            name: getattr(arguments, name)
            for name in self._workflow._definition.arguments.type.__struct_fields__
        }
        return StartedRun((await starter.start(**given)).id)

    async def status(self, id: str) -> RunState:  # noqa: A002
        """Return where a run is now."""
        return self._state(await self._workflow.handle(id).status())

    async def follow(self, id: str) -> AsyncIterator[RunState]:  # noqa: A002
        """Send where a run is now, and each change, until it ends or is parked."""
        runs = self._workflow._definition.runs()
        path = self._workflow.handle(id).path
        last = None
        await runs.check_access(self._workflow.name, path, id)
        async with aclosing(watch_records(runs, path)) as records:
            async for run in records:
                state = self._state(RunStatus._of(run))
                if state != last:
                    last = state
                    yield state

    async def result(self, id: str) -> R:  # noqa: A002
        """Wait for a run to end, and return its result or its error.

        After `Coterie-Timeout` the answer is `deadline_exceeded`, and the run continues.
        """
        return await self._workflow.handle(id).result()

    async def cancel(self, id: str) -> None:  # noqa: A002
        """Cancel a run and undo its steps, unless it has ended."""
        await self._workflow.handle(id).cancel()

    def _state(self, run: RunStatus) -> RunState:
        """Return the public part of a run's status. The error is omitted, as it may reveal data or hosts."""
        waits_for = tuple(name for name in run.waits_for if name in self._served)
        return RunState(run.id, run.status, run.started, run.ended, waits_for)


class _Messages[A, R]:
    """The HTTP methods for one signal, update or query of type `A`. `R` is an update's result type."""

    def __init__(self, workflow: Workflow[..., Any], declared: Any) -> None:
        self._workflow = workflow
        self._declared = declared

    async def signal(self, id: str, value: A) -> None:  # noqa: A002
        """Send a run this signal; with an `Idempotency-Key`, only once."""
        await self._workflow.handle(id).signal(self._declared, value, id=_id_of_request())

    async def update(self, id: str, value: A) -> R:  # noqa: A002
        """Send a run this update, and wait for its answer; with an `Idempotency-Key`, only once."""
        answer: R = await self._workflow.handle(id).update(self._declared, value, id=_id_of_request())
        return answer

    async def query(self, id: str) -> A | None:  # noqa: A002
        """Return a run's latest answer to this query, or null."""
        return await self._workflow.handle(id).query(self._declared)

    async def follow(self, id: str) -> AsyncIterator[A]:  # noqa: A002
        """Send a run's answer to this query, and each change, until it ends or is parked."""
        async for answer in self._workflow.handle(id).follow(self._declared):
            yield answer


def _id_of_request() -> str:
    """Return an id for the request's idempotency key, if it has one. Each principal has its own keys."""
    sent = current().metadata
    if sent is None or sent.idempotency_key is None:
        return ""
    who = None if sent.principal is None else sent.principal.identity
    return _BY_KEY + canonical_digest((who, sent.idempotency_key), 16).hex()


def describe_workflows(app: Declarations, served: Mapping[str, Collection[str]]) -> dict[str, ServiceSpec]:
    """Return a service per workflow. `served` maps workflows to their signals, updates and queries."""
    services = {}
    for name, messages in served.items():
        service = f"workflows/{name}"
        workflow = _latest(app, name)
        methods = _methods(app, workflow, messages)
        specs = {
            each: describe_method(service, each, bound.__func__, types)
            for each, (bound, types) in methods.items()
        }
        doc = inspect.cleandoc(workflow.__doc__ or "")
        cls = type(service, (), {each: bound for each, (bound, _) in methods.items()})
        services[service] = ServiceSpec(name=service, cls=cls, methods=specs, doc=doc)
    return services


class WorkflowServices:
    """Serves workflows over HTTP. `served` maps their names to their signals, updates and queries."""

    def __init__(self, runtime: Runtime, served: Mapping[str, Collection[str]], access: Access) -> None:
        self.specs: dict[str, ServiceSpec] = describe_workflows(runtime.app, served)
        self._access = access
        self._workflows = {f"workflows/{name}": _latest(runtime.app, name).name for name in served}
        """Maps each service's name to the name of its workflow's latest version."""
        self.dispatcher: CallDispatcher = CallDispatcher(
            runtime.name,
            self.specs,
            {service: spec.cls() for service, spec in self.specs.items()},
            bindings=runtime.bindings,
            errors=runtime.app._errors,
            clock=runtime.ports.clock,
            operations=runtime.operations,
        )

    def authorize(self, exchange: Exchange, method: MethodSpec) -> None:
        """Raise unless the caller may start or manage the workflow. Run ownership is checked later."""
        workflow = self._workflows[method.service]
        manages = method.name != "start" and self._access.admits(exchange, "manage", workflow)
        action = "manage" if manages else "start"
        self._access.authorize(exchange, action, workflow)


def _latest(app: Declarations, name: str) -> Workflow[..., Any]:
    """Return the latest version of a workflow; raise `InvalidConfiguration` if it cannot be served."""
    declared = app.declared(Workflow).values()
    versions = [each for each in declared if each._definition.base == name]
    if not versions:
        names = dict.fromkeys(each._definition.base for each in declared)
        hint = f"the app declares: {', '.join(names) or 'none'}"
        raise InvalidConfiguration(f"{_SETTING}: there is no workflow or task {name!r}", hint=hint)
    workflow = max(versions, key=lambda each: int(each.name.partition("@")[2] or 1))
    rule = app.state(Permissions).rules.get(("manage", workflow.name))
    if rule and MEMBERS in rule.who:
        raise InvalidConfiguration(
            f"{_SETTING}: with manage=MEMBERS, whoever may start {name!r} could manage all of its runs",
            hint="name a role instead, or use the workflow from a method of a service",
        )
    if workflow._definition.queue is not None and workflow._definition.queue.per_key is not None:
        raise InvalidConfiguration(
            f"{_SETTING}: the runs of {name!r} need a key in their queue, which a client must not choose",
            hint="start them from a method of a service",
        )
    return workflow


def _methods(app: Declarations, workflow: Workflow[..., Any], served: Collection[str]) -> dict[str, _Method]:
    """Return a workflow's HTTP methods, keyed by their path below `/workflows/NAME/`."""
    calls = _Calls[Any, Any](workflow, served)
    given = workflow._definition.arguments.type, workflow._definition.result.type
    types: dict[object, object] = dict(zip(_Calls.__type_params__, given, strict=True))
    common = (calls.start, calls.status, calls.follow, calls.result, calls.cancel)
    methods: dict[str, _Method] = {each.__name__: (each, types) for each in common}
    signals = app.declared(Signal)
    queries = app.declared(Query)
    argument, answer = _Messages.__type_params__
    for name in served:
        if (name in signals) == (name in queries):
            raise InvalidConfiguration(
                f"{_SETTING} {workflow._definition.base}: {name!r} must name exactly one "
                "signal, update or query",
                hint=f"the app declares: {', '.join([*signals, *queries]) or 'none'}",
            )
        declared = signals.get(name) or queries[name]
        messages = _Messages[Any, Any](workflow, declared)
        types = {argument: declared._codec.type}
        if isinstance(declared, Update):
            types = {
                argument: msgspec.structs.fields(declared._request)[0].type,
                answer: declared._answers.type,
            }
            methods[f"update/{name}"] = messages.update, types
        elif isinstance(declared, Signal):
            methods[f"signal/{name}"] = messages.signal, types
        else:
            methods[f"query/{name}"] = messages.query, types
            methods[f"follow/{name}"] = messages.follow, types
    return methods


def served_services(app: Declarations, config: NodeConfig) -> dict[str, ServiceSpec]:
    """Return all that the gateway serves: the app's services, and the workflows that `config` names."""
    return {**services_of(app).services, **describe_workflows(app, config.of(ServiceSettings).workflows)}
