"""Users can annotate their code without importing a private module."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_type_hints

import griffe
import pytest

from coterie.testing.sync_types import BlockingCluster
from coterie.types import BlockingHandle

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SUBMODULES = (
    "agents.openai",
    "agents.pydantic_ai",
    "agents.langchain",
    "django.testing",
    "engines.api",
    "services.resilience",
    "testing.history",
    "testing.simulation",
)
SPECIAL_METHODS = {"__init__", "__call__", "__aenter__", "__enter__"}
EXEMPT = {
    # They only describe a decorator or its keyword arguments.
    "SubscribeDecorator",
    "TaskDecorator",
    "_Declaring",
    "_DeclaringAsync",
    "_Rules",
    # Base classes, in parameters that take a `Topic` or an `App`.
    "BaseTopic",
    "Declarations",
    "Extensible",
    # Only `coterie.testing` passes these to `Node`.
    "Block",
    "Ports",
    # In the hooks `listeners`, `network` and `opening`, which only Coterie's own extensions override.
    "HttpListener",
    "Network",
    "OpenedEngines",
}

Annotation = str | griffe.Expr | None


@pytest.fixture(scope="module")
def package() -> griffe.Module:
    """The package as the API reference sees it."""
    extensions = griffe.load_extensions(str(ROOT / "docs/public_api.py"))
    return griffe.load("coterie", search_paths=[ROOT / "src"], extensions=extensions)


def public_modules(package: griffe.Module) -> Iterator[griffe.Module]:
    yield package
    for name, module in package.modules.items():
        if not name.startswith("_"):
            yield module
    for name in SUBMODULES:
        yield package[name]
    yield from package["integrations"].modules.values()


def definition_of(member: griffe.Object | griffe.Alias) -> griffe.Object:
    return member.final_target if member.is_alias else member


def exports_of(module: griffe.Module) -> list[griffe.Object]:
    """Return what is in `__all__`, and the types of `.sync` that the module has in `sync_types`."""
    exports = [definition_of(module[name]) for name in module.exports or ()]
    if "sync_types" in module.members:
        stubs = module["sync_types"].members.values()
        exports += [definition_of(each) for each in stubs if each.name.startswith("Blocking")]
    return exports


def documented_parts(export: griffe.Object) -> Iterator[griffe.Object]:
    """Yield a function or a constant itself, or the fields and documented members of a class."""
    if not export.is_class:
        yield export
        return
    if any(base.name == "Extension" for base in export.mro()):  # Users only pass it to `app.use`.
        return
    is_struct = any(str(base) in {"msgspec.Struct", "NamedTuple"} for base in export.bases)
    for name, member in export.all_members.items():
        is_field = is_struct and member.is_attribute
        is_documented = (member.docstring or is_field) and not name.startswith("_")
        if is_documented or name in SPECIAL_METHODS or name == "sync":
            yield definition_of(member)


def annotations_of(part: griffe.Object) -> Iterator[Annotation]:
    if part.is_attribute:
        yield part.annotation
    elif part.is_function:
        for signature in part.overloads or [part]:
            yield signature.returns
            for parameter in signature.parameters:
                yield parameter.annotation


def classes_in(annotation: Annotation, package: griffe.Module) -> Iterator[str]:
    """Yield the paths of Coterie's classes in an annotation. An alias stands for the classes in it."""
    if isinstance(annotation, griffe.ExprName | griffe.ExprAttribute):
        path = annotation.canonical_path
        if not path.startswith("coterie.") or path.endswith((".args", ".kwargs")):
            return
        found = definition_of(package.modules_collection[path])
        if found.is_class and found.name not in EXEMPT:
            yield found.path
        elif found.is_attribute:
            yield from classes_in(found.value, package)
    # A call is a type variable, or the metadata of `Annotated`.
    elif isinstance(annotation, griffe.Expr) and not isinstance(annotation, griffe.ExprCall):
        for inner in annotation:
            yield from classes_in(inner, package)


def test_every_type_in_a_public_signature_has_a_public_import(package: griffe.Module) -> None:
    """If this fails, export the type, or list the member as internal in docs/public_api.py."""
    importable: set[str] = set()
    parts: list[griffe.Object] = []
    for module in public_modules(package):
        for export in exports_of(module):
            importable.add(export.path)
            if module.name != "lowlevel" or export.name == "Extension":
                parts += documented_parts(export)
    assert len(parts) > 500
    missing: set[str] = set()
    for part in parts:
        for annotation in annotations_of(part):
            private = set(classes_in(annotation, package)) - importable
            missing.update(f"{path} in {part.parent.name}.{part.name}" for path in private)
    assert not missing, "\n".join(sorted(missing))


def test_the_blocking_types_work_in_annotations_at_run_time() -> None:
    def start(cluster: BlockingCluster) -> BlockingHandle[int] | None: ...

    assert get_type_hints(start) == {"cluster": BlockingCluster, "return": BlockingHandle[int] | None}


def test_the_api_reference_names_no_class_by_a_private_path() -> None:
    pages = "".join(page.read_text() for page in ROOT.glob("docs/api/*.md"))
    assert not re.findall(r"::: coterie\._\S*\.[A-Z]\w+", pages)
