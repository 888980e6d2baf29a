"""The design review's support for services and their clients."""

import inspect
from collections.abc import Iterable, Iterator
from types import MethodType

from coterie._core.codec import fields_of
from coterie._core.node import App
from coterie.services import Policy
from coterie.services.apps.exported import ExportedRuns
from coterie.services.calling.clients import ClientSpec, called_by
from coterie.services.calling.fallbacks import has_fallback
from coterie.services.catalog import services_of
from coterie.services.methods import method_of
from coterie.services.policies import policy_of
from coterie.services.resilience.policy import has_default_timeout
from coterie.services.spec import MethodSpec, ParameterSpec

from ..changes import Compatibility, DeclarationChange, changes_of_type
from ..findings import DesignFinding
from ..program import Callee, DeclaredPart, Part, ReviewedProgram, Support
from ..source import SelfPlaceholder, library_of
from .retries import attempts_of, multiplied_retries


class _Services(Support):
    def parts(self, program: ReviewedProgram) -> Iterator[DeclaredPart]:
        catalog = services_of(program.app)
        for service in catalog.services.values():
            if issubclass(service.cls, ExportedRuns):  # Its methods are not the application's code.
                continue
            actor = program.actors.get(service.name)
            instance = SelfPlaceholder((actor or service).cls)
            for name, method in service.methods.items():
                policy = policy_of(service, method, client=None, app=catalog.policy)
                timeout_s = None if method.streaming else policy.timeout_s
                is_repeatable = (
                    method.repeatable or method.is_naturally_idempotent or bool(actor and actor.repeatable)
                )
                kind = "message" if actor else "method"
                part = Part(kind, method.target, timeout_s, is_repeatable, method, attempts_of(policy))
                yield part, method_of(instance.cls, name), (instance,)

    def callee(self, program: ReviewedProgram, target: object) -> Callee | None:
        if not isinstance(target, MethodType) or library_of(target) != "coterie":
            return None
        catalog = services_of(program.app)
        tuned = None
        called = called_by(target)
        if called is not None:
            method = called.spec
            tuned = called.client if isinstance(called.client, ClientSpec) else None
            own = tuned.policy if tuned else None
            spec = tuned.service if tuned else catalog.clients[method.service]
            policy = policy_of(spec, method, client=own, app=catalog.policy)
        else:  # A stream, or a call by a quorum, is known by the method that its function wraps.
            wrapped = inspect.unwrap(target.__func__)
            known = (*catalog.clients.values(), *(each.service for each in catalog.tuned))
            services = (each for each in known if target.__name__ in each.methods)
            service = next((s for s in services if method_of(s.cls, target.__name__) is wrapped), None)
            if service is None:
                return None
            method = service.methods[target.__name__]
            policy = Policy.none()
        is_ours = method.service in catalog.services and not (tuned and tuned.provider)
        runs = "actor" if method.service in program.actors else "here"
        return Callee(
            method,
            runs=runs if is_ours else "elsewhere",
            attempts=attempts_of(policy),
            timeout_s=policy.timeout_s,
            has_default_timeout=has_default_timeout(policy),
            has_fallback=has_fallback(target),
        )

    def findings(self, program: ReviewedProgram) -> Iterable[DesignFinding]:
        return multiplied_retries(program)

    def changes(self, old: App, new: App) -> Iterable[DeclarationChange]:
        return _services(old, new)


def _services(old: App, new: App) -> Iterator[DeclarationChange]:
    before = _methods(old)
    after = _methods(new)
    for name in before.keys() - after.keys():
        reason = "old callers still need it: first release a version that does not call it, then remove it"
        yield DeclarationChange(Compatibility.TWO_STEPS, name, reason)
    for name in after.keys() - before.keys():
        yield DeclarationChange(
            Compatibility.COMPATIBLE, name, "it is new: calls go to the nodes that have it"
        )
    for name in before.keys() & after.keys():
        yield from _method(before[name], after[name])


def _methods(app: App) -> dict[str, MethodSpec]:
    return {
        method.target: method
        for spec in services_of(app).services.values()
        for method in spec.methods.values()
    }


def _method(old: MethodSpec, new: MethodSpec) -> Iterator[DeclarationChange]:
    if old.streaming != new.streaming:
        reason = "it returns a stream in one version only: give the new method another name"
        yield DeclarationChange(Compatibility.TWO_STEPS, new.target, reason)
        return
    before = {each.name: each for each in old.parameters}
    after = {each.name: each for each in new.parameters}
    for name in before.keys() | after.keys():
        yield from _parameter(new, name, before.get(name), after.get(name))
    written = {field.name: field.type for field in fields_of(old.arguments_json.info)}
    for field in fields_of(new.arguments_json.info):
        if field.name in written:
            yield from changes_of_type(f"{new.target}({field.name})", written[field.name], field.type)
    yield from changes_of_type(f"the result of {new.target}", old.result.info, new.result.info)


def _parameter(
    method: MethodSpec, name: str, old: ParameterSpec | None, new: ParameterSpec | None
) -> Iterator[DeclarationChange]:
    what = f"{method.target}({name})"
    if new is None:
        reason = "old callers may still pass it: first release a version that does not, then remove it"
        yield DeclarationChange(Compatibility.TWO_STEPS, what, reason)
    elif old is None and new.required:
        reason = "old callers do not pass it: first release it with a default, then remove the default"
        yield DeclarationChange(Compatibility.TWO_STEPS, what, reason)
    elif old is None:
        reason = "it is new: calls that pass it go to the nodes that know it"
        yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)
    elif new.required and not old.required:
        reason = "old callers may leave it out: first release a version that always passes it"
        yield DeclarationChange(Compatibility.TWO_STEPS, what, reason)
    elif old.required != new.required or old.default != new.default:
        reason = "the default has changed: until the end of the upgrade it depends on the node that answers"
        yield DeclarationChange(Compatibility.COMPATIBLE, what, reason)


SUPPORT = _Services()
