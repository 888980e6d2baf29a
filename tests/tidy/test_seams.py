"""The rules that keep the seams between packages, and towards libraries, from growing."""

import ast
import functools
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "coterie"
PATCHES = (ROOT / "docs" / "reference" / "patches.md").read_text()
DOCUMENTED = {"_asdict", "_exit", "_fields", "_meta", "_replace"}
"""Public names of Python and Django that begin with an underscore."""
CROSSING = {
    "_after_edit", "_applied_to", "_binding", "_check_for_calls", "_check_for_work", "_check_in_memory",
    "_checks", "_clear", "_codec", "_connections", "_connector", "_declared", "_declared_partitions",
    "_decode", "_decoded", "_definition", "_definition_of", "_denial", "_description", "_encode",
    "_encode_plain", "_enlist", "_errors", "_extensions", "_failing", "_has_keys", "_has_unknown_fields",
    "_key", "_kind", "_message", "_of", "_operator", "_payload_hook", "_payload_of", "_plain", "_presence",
    "_records", "_refuse_selection", "_reported", "_request", "_screen", "_service", "_shape",
    "_skips_types", "_source", "_staged", "_stalled", "_stalled_since", "_start_with_new_id",
    "_starts_runs", "_subscriptions", "_target", "_timing", "_transaction", "_transport", "_types",
    "_wait_as_configured",
}  # fmt: skip
"""The private members that other packages use. This list may only shrink."""


@functools.cache
def nodes() -> dict[str, list[ast.AST]]:
    """Return all nodes of each source file, by its path in the package."""
    paths = sorted(PACKAGE.rglob("*.py"))
    return {path.relative_to(PACKAGE).as_posix(): [*ast.walk(ast.parse(path.read_text()))] for path in paths}


def attributes() -> Iterator[tuple[str, ast.Attribute]]:
    for path, found in nodes().items():
        yield from ((path, node) for node in found if isinstance(node, ast.Attribute))


def test_only_the_framework_of_a_presence_is_assigned_from_outside() -> None:
    assigned = [
        f"{path}: {node.attr}"
        for path, node in attributes()
        if isinstance(node.ctx, ast.Store) and "presence" in ast.unparse(node.value)
    ]
    assert assigned == ["django/framework.py: framework"]


def package_of(path: str) -> str:
    return path.partition("/")[0]


def is_own(member: ast.Attribute) -> bool:
    return ast.unparse(member.value) in {"self", "cls", "super()"}


@functools.cache
def definers() -> dict[str, set[str]]:
    """Return the packages whose classes define each member."""
    packages = defaultdict[str, set[str]](set)
    for path, found in nodes().items():
        for member in (each for node in found if isinstance(node, ast.ClassDef) for each in node.body):
            if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef):
                packages[member.name].add(package_of(path))
            elif isinstance(member, ast.AnnAssign):
                packages[ast.unparse(member.target)].add(package_of(path))
            elif isinstance(member, ast.Assign):
                packages[ast.unparse(member.targets[0])].add(package_of(path))
    for path, member in attributes():
        if isinstance(member.ctx, ast.Store) and is_own(member):
            packages[member.attr].add(package_of(path))
    return dict(packages)


def private_uses() -> Iterator[tuple[str, str]]:
    """Yield the package and the name of each use of another object's private member."""
    for path, member in attributes():
        is_private = re.fullmatch(r"_[a-z]\w*|_[A-Z][a-z]\w*", member.attr) and member.attr not in DOCUMENTED
        if is_private and not is_own(member):
            yield package_of(path), member.attr


def test_the_private_names_that_cross_a_package_only_get_fewer() -> None:
    crossing = {name for package, name in private_uses() if package not in definers().get(name, {package})}
    assert not crossing - CROSSING, "use app.state(X), or pass in what the code needs"
    assert not CROSSING - crossing, "take these off the list"


def test_the_docs_list_the_private_names_of_libraries() -> None:
    """`coterie.testing` is left out, since it patches much more."""
    foreign = {name for package, name in private_uses() if package != "testing" and name not in definers()}
    assert foreign
    assert not [name for name in foreign if f"`{name}`" not in PATCHES]


def test_each_library_with_private_state_has_its_bound_and_its_test() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    texts = chain(project["dependencies"], *project["optional-dependencies"].values())
    required = {each.name: str(each.specifier).split(",") for each in map(Requirement, texts)}
    rows = re.findall(r"^\| `([\w-]+)(<[\d.]+)` \|.*\| `(tests/\S+)` \|$", PATCHES, re.MULTILINE)
    assert len(rows) == PATCHES.count("| `tests/")
    for library, bound, test in rows:
        assert bound in required[library], library
        assert (ROOT / test).exists()
