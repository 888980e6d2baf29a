"""Users can annotate their code without importing a private module."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_type_hints

import griffe
import pytest

from coterie import App
from coterie.events import Topic
from coterie.testing.sync_types import BlockingCluster
from coterie.types import BlockingHandle

pytestmark = pytest.mark.nightly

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
    # Parts of `coterie status --json`, whose fields may change between releases.
    "ExternalWorker",
    "NodeFacts",
    # In the hooks `listeners`, `network` and `opening`, which only Coterie's own extensions override.
    "HttpListener",
    "Network",
    "OpenedEngines",
}

Annotation = str | griffe.Expr | None


@pytest.fixture(scope="module")
def package() -> griffe.Module:
    """The package as the API reference sees it."""
    extensions = griffe.load_extensions(str(ROOT / "docs/constructors.py"))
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


def is_extension(export: griffe.Class) -> bool:
    """Return whether users only pass the class to `app.use`."""
    return any(base.name == "Extension" for base in export.mro())


def documented_parts(export: griffe.Object) -> Iterator[griffe.Object]:
    """Yield a function or a constant itself, or the fields and documented members of a class."""
    if not export.is_class:
        yield export
        return
    if is_extension(export):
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
        is_parameter = path.endswith((".args", ".kwargs", "]"))  # As in `state[T]`.
        if is_parameter or not path.startswith("coterie."):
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
    """If this fails, export the type, or give the member an underscore."""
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
    pages = "".join(page.read_text() for page in ROOT.glob("docs/reference/api/*.md"))
    assert not re.findall(r"::: coterie\._\S*\.[A-Z]\w+", pages)


def reference_entries() -> dict[str, str]:
    """Return the options of each entry of the API reference, by the path that it names."""
    pages = "\n".join(page.read_text() for page in ROOT.glob("docs/**/*.md"))
    return dict(re.findall(r"^::: (\S+)\n((?: .*\n)*)", pages, re.MULTILINE))


def test_the_reference_shows_every_public_class_with_all_its_members(package: griffe.Module) -> None:
    """An entry shows every member without an underscore, unless its options select members."""
    shown: set[str] = set()
    for path, options in reference_entries().items():
        entry = definition_of(package.modules_collection[path])
        if "members:" not in options:
            shown.update(each.path for each in (exports_of(entry) if entry.is_module else [entry]))
    missing = [
        f"{module.path}.{export.name}"
        for module in public_modules(package)
        for export in exports_of(module)
        if export.is_class and export.path not in shown and not export.name.startswith("Blocking")
        if not is_extension(export)
    ]
    assert not missing, "\n".join(missing)


def test_an_editor_offers_only_what_is_meant_for_users() -> None:
    app = App("shop")

    @app.task
    def send_mail() -> None: ...

    @app.workflow
    async def checkout() -> None: ...

    @app.every(60)
    async def report() -> None: ...

    def offered(handle: object) -> str:
        return " ".join(name for name in dir(handle) if not name.startswith("_"))

    assert offered(checkout) == "continue_as_new find handle name options run start start_many sync"
    assert offered(send_mail) == (
        "batch continue_as_new find function handle local map name options run start start_many sync"
    )
    assert offered(checkout.handle("1")) == (
        "cancel follow fork id path query read reschedule result retry signal status sync terminate update"
    )
    assert offered(report) == (
        "backfill function history name owner pause policy resume sync trigger unpark workflow"
    )
    assert offered(Topic(app, "orders", int)) == (
        "at dead_letters event format key max_bytes name partitions publish publish_many read retention_s "
        "settings subscribe subscribe_events subscribe_many subscribe_many_events sync type wait_for_groups"
    )
