"""Every duration that the public API takes is annotated to accept a `timedelta`."""

import re
from collections.abc import Iterator

import griffe
import pytest
from test_public_types import ROOT, definition_of, exports_of, is_extension, public_modules

pytestmark = pytest.mark.ci

DURATION = re.compile(r"\w*(?<!per)_s|delay|duration|every|expires|interval|per|seconds|timeout|ttl")
FURTHER_MODULES = ("ledger.ethereum", "testing.races")
NOT_FOR_APPLICATIONS = {"coterie.lowlevel", "coterie.engines.api"}
"""The contracts that Coterie calls, always with seconds."""
REPORTS = {"Fired", "Reading", "Result", "TraceEvent", "WorkKind"}
"""Classes that only Coterie makes."""


@pytest.fixture(scope="module")
def exports() -> list[griffe.Object]:
    extensions = griffe.load_extensions(str(ROOT / "docs/constructors.py"))
    package = griffe.load("coterie", search_paths=[ROOT / "src"], extensions=extensions)
    modules = [*public_modules(package), *(package[name] for name in FURTHER_MODULES)]
    found = [
        each for module in modules if module.path not in NOT_FOR_APPLICATIONS for each in exports_of(module)
    ]
    return [each for each in found if each.name not in REPORTS and not (each.is_class and is_extension(each))]


def fields_of(cls: griffe.Class) -> dict[str, griffe.Object]:
    """Return the fields of a Struct, a dataclass or a TypedDict. Other classes have none."""
    bases = {str(base) for each in (cls, *cls.mro()) for base in each.bases}
    if "dataclass" not in cls.labels and bases.isdisjoint({"msgspec.Struct", "NamedTuple", "TypedDict"}):
        return {}
    members = {name: definition_of(each) for name, each in cls.all_members.items() if name[0] != "_"}
    return {
        name: each
        for name, each in members.items()
        if each.is_attribute and "instance-attribute" in each.labels and "property" not in each.labels
    }


def declared_constructor(cls: griffe.Class) -> griffe.Function | None:
    """Return the constructor that a class with fields declares for type checkers."""
    constructor = cls.members.get("__init__")
    return constructor if constructor is not None and constructor.lineno else None


def inputs_of(export: griffe.Object) -> Iterator[tuple[str, str, object]]:
    """Yield the owner, the name and the annotation of each parameter, and of each field that is one."""
    if export.is_function:
        for signature in [export, *(export.overloads or ())]:
            for parameter in signature.parameters:
                yield export.path, parameter.name, parameter.annotation
    elif export.is_class:
        if declared_constructor(export) is None:
            for name, field in fields_of(export).items():
                yield export.path, name, field.annotation
        for name, member in export.all_members.items():
            is_public = not name.startswith("_") or name in {"__init__", "__call__"}
            if is_public and definition_of(member).is_function:
                yield from inputs_of(definition_of(member))


def test_every_duration_is_annotated_to_accept_a_timedelta(exports: list[griffe.Object]) -> None:
    durations = {
        (owner, name, str(annotation))
        for export in exports
        for owner, name, annotation in inputs_of(export)
        if DURATION.fullmatch(name)
    }
    assert len(durations) > 100
    missing = [f"{name} of {owner}" for owner, name, annotation in durations if "timedelta" not in annotation]
    assert not missing, "\n".join(sorted(missing))


def test_a_constructor_for_type_checkers_has_all_fields_of_its_class(exports: list[griffe.Object]) -> None:
    checked = 0
    for cls in (each for each in exports if each.is_class and fields_of(each)):
        constructor = declared_constructor(cls)
        if constructor is not None and not constructor.runtime:
            required = {
                each.name: each.default is None for each in constructor.parameters if each.name != "self"
            }
            assert required == {name: each.value is None for name, each in fields_of(cls).items()}, cls.name
            checked += 1
    assert checked > 10
