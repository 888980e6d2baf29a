"""The boundary between the core and the extensions, as far as import-linter cannot see it."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from coterie import lowlevel

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "coterie"
EXTENSIONS = sorted(
    each.name
    for each in PACKAGE.iterdir()
    if (each / "__init__.py").exists() and each.name not in {"_core", "_ops", "testing"}
)
PUBLIC_SUBPACKAGES = {
    "coterie.events.lowlevel",
    "coterie.peers.lowlevel",
    "coterie.services.lowlevel",
    "coterie.services.resilience",
}


def imports_in(folder: Path) -> Iterator[tuple[Path, str, str]]:
    """Yield the file, the module and the name of each absolute import from Coterie."""
    for path in (*folder.rglob("*.py"), *folder.rglob("*.pyi")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and not node.level and str(node.module).startswith("coterie"):
                yield from ((path, str(node.module), each.name) for each in node.names)


def test_the_core_names_no_extension_in_any_file() -> None:
    packages = "|".join(EXTENSIONS)
    # `coterie.engines` alone is the group of entry points.
    words = re.compile(
        rf"coterie[./](?!engines\b(?![./]\w))({packages})\b|\b([Aa]ctors?|[Ll]edgers?|CRDTs?|[Cc]ausal|[Dd]ead.letters?)\b"
        r"|ServiceBlock|TopicBlock"
    )
    files = (
        path for path in (PACKAGE / "_core").rglob("*") if path.suffix in {".py", ".pyi", ".js", ".html"}
    )
    assert not [f"{path.name}: {found[0]}" for path in files for found in words.finditer(path.read_text())]


@pytest.mark.slow
@pytest.mark.parametrize("extension", [each for each in EXTENSIONS if each != "peers"])  # See decision 94.
def test_an_extension_imports_only_public_names(extension: str) -> None:
    private = [
        f"{path.relative_to(PACKAGE)}: {module}.{name}"
        for path, module, name in imports_in(PACKAGE / extension)
        if not f"{module}.".startswith(f"coterie.{extension}.")
        and (
            (module.count(".") > 1 and module not in PUBLIC_SUBPACKAGES)
            or name not in {*import_module(module).__all__, "__version__", "errors"}
        )
    ]
    assert not private


@pytest.mark.slow
def test_lowlevel_has_only_names_that_are_in_use() -> None:
    folders = [*(PACKAGE / each for each in EXTENSIONS), ROOT / "examples"]
    used = {name for each in folders for _, module, name in imports_in(each) if module == "coterie.lowlevel"}
    guide = (ROOT / "docs/extending.md").read_text()
    assert not set(lowlevel.__all__) - used - set(re.findall(r"\w+", guide))


@pytest.mark.slow
def test_importing_coterie_loads_no_extension() -> None:
    program = "import coterie, sys; coterie.App('shop'); print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout
    packages = {name.split(".")[1] for name in loaded.split() if name.startswith("coterie.")}
    assert packages == {"_core", "_ops", "errors"}


@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
def test_the_core_and_the_tutorial_pass_in_a_copy_without_extensions(tmp_path: Path) -> None:
    shutil.copytree(PACKAGE, tmp_path / "coterie")
    for each in EXTENSIONS:
        shutil.rmtree(tmp_path / "coterie" / each)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    gone = subprocess.run([sys.executable, "-c", "import coterie.events"], env=environment, check=False)
    assert gone.returncode == 1
    tutorial = "tests/docs/test_examples.py::test_the_examples_of_the_tutorial_run"
    other_engines = "etcd or redis or valkey or kafka or consul or zookeeper or spanner"
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-n2",
        "-m",
        "not exhaustive",
        "-k",
        f"not ({other_engines})",
    ]
    ran = subprocess.run(
        [*command, "tests/core", "tests/ops/cli", "tests/ops/http/test_core_http.py", tutorial],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout[-5000:]
