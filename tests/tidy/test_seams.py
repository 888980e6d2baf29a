"""The rules that keep the seams between packages, and towards libraries, from growing."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "coterie"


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
