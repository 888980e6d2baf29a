"""The boundary between the core and the extensions, as far as import-linter cannot see it."""

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import lowlevel
from coterie.engines import api

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "coterie"
EXTENSIONS = sorted(
    each.name
    for each in PACKAGE.iterdir()
    if (each / "__init__.py").exists() and each.name not in {"_core", "_ops", "testing"}
)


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


def test_no_message_of_the_core_names_celery_or_django() -> None:
    """Docstrings and comments may name them as examples."""
    found = []
    for path in (PACKAGE / "_core").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts = [
            str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings
        ]
        found += [f"{path.name}: {text}" for text in texts if re.search(r"Celery|Django|manage\.py", text)]
    assert not found


def test_each_name_of_lowlevel_is_used_by_a_tested_example() -> None:
    guides = list(ROOT.glob("docs/how-to/**/*.md"))
    programs = [ROOT / "tests/core/node/postbox.py", *ROOT.glob("examples/**/*.py")]
    used: set[str] = set()
    for path in guides + programs:
        text = path.read_text()
        assert "from coterie._" not in text, path
        for names in re.findall(r"from coterie\.lowlevel import (\([^)]*\)|.*)", text):
            used.update(re.findall(r"\w+", names))
    assert not set(lowlevel.__all__) - used


def test_the_interfaces_for_extensions_and_engines_stay_small() -> None:
    assert len(lowlevel.__all__) <= 40
    assert len(api.__all__) <= 66


@pytest.mark.ci
def test_importing_coterie_loads_no_extension() -> None:
    program = "import coterie, sys; coterie.App('shop'); print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout
    packages = {name.split(".")[1] for name in loaded.split() if name.startswith("coterie.")}
    assert packages == {"_core", "errors"}


@pytest.mark.ci
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "option",
    [
        pytest.param("--collect-only", marks=pytest.mark.ci),  # Most mistakes are imports.
        pytest.param("-n2", marks=pytest.mark.nightly),
    ],
)
def test_the_core_and_the_tutorial_pass_in_a_copy_without_extensions(tmp_path: Path, option: str) -> None:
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
        option,
        "-m",
        "not nightly",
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
