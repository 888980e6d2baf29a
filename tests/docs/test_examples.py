"""Every example in the docs runs.

Each block of Python in README.md and docs/ is run as it stands: the blocks of one page one after
another in one namespace, in an empty folder. A block that begins with `# name.py` is saved there under that
name as well; tests that were saved run at the end. One that cannot be run has a comment above it that says
why: `<!-- not run: reason -->`. The pages of docs/tutorial share one folder, since they build one program.

Two more comments keep the scaffolding out of the reader's sight. `<!-- test` begins a hidden block, which
ends with `-->`. `<!-- in Cluster(app) -->` runs the next block in that cluster, and lets it use `await`.
"""

import ast
import asyncio
import inspect
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import module_from_spec
from pathlib import Path
from unittest.mock import patch

import pytest

from coterie.testing import Cluster

ROOT = Path(__file__).parents[2]
TUTORIAL = sorted((ROOT / "docs/tutorial").glob("*.md"))
PAGES = [ROOT / "README.md", *sorted(set(ROOT.glob("docs/**/*.md")) - set(TUTORIAL))]
BLOCK = re.compile(
    r"^(?:<!-- in (?P<cluster>[^\n]*) -->\n)?(?:```python|<!-- test)\n(?P<source>.*?)^(?:```|-->)$",
    re.DOTALL | re.MULTILINE,
)
FILE = re.compile(r"# (\w+\.py)\n")
NOT_RUN = re.compile(r"<!-- not run: \S.* -->\s*$")


@dataclass(frozen=True)
class Example:
    """A block of Python, and the line of the page that it begins at."""

    source: str
    line: int
    cluster: str | None


def examples(text: str) -> list[Example]:
    """Return the blocks of a page that are to be run."""
    return [
        Example(found["source"], text.count("\n", 0, found.start("source")), found["cluster"])
        for found in BLOCK.finditer(text)
        if not NOT_RUN.search(text[: found.start()])
    ]


def execute(page: Path, block: Example, names: dict[str, object]) -> None:
    source = "\n" * block.line + block.source
    if block.cluster is None:
        exec(compile(source, str(page), "exec", dont_inherit=True), names)
        return
    code = compile(source, str(page), "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    cluster = eval(block.cluster, {"Cluster": Cluster}, names)

    async def await_in_cluster() -> None:
        async with cluster:
            await eval(code, names)

    if code.co_flags & inspect.CO_COROUTINE:
        asyncio.run(await_in_cluster())
    else:
        with cluster.sync:
            exec(code, names)


def run(page: Path, blocks: list[Example]) -> None:
    """Run `blocks` as one module. A traceback leads to the line of the page."""
    sys.path.insert(0, "")  # A block can import what was saved before.
    loader = SourceFileLoader(f"examples_of_{page.stem.replace('-', '_')}", str(page))
    module = module_from_spec(ModuleSpec(loader.name, loader))  # Without a loader, a traceback warns.
    module.__file__ = str(page)  # A task with `process=True` needs one.
    sys.modules[module.__name__] = module  # Where dataclasses and type hints look names up.
    try:
        for block in blocks:
            if named := FILE.match(block.source):
                Path(named[1]).write_text(block.source)
                sys.modules.pop(Path(named[1]).stem, None)  # Another test may have imported one of this name.
            execute(page, block, vars(module))
    finally:
        sys.path.remove("")
        del sys.modules[module.__name__]
        for saved in Path().glob("*.py"):
            sys.modules.pop(saved.stem, None)  # Other pages may save modules of these names.


def name(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


def with_its_markers(page: Path) -> object:
    servers = re.findall(r'lab\.start\("(\w+)"', page.read_text())
    tier = [pytest.mark.end_to_end] if page.name == "README.md" else []
    return pytest.param(page, marks=[*tier, pytest.mark.servers(*servers)])


@pytest.mark.nightly
@pytest.mark.parametrize(
    "page", [with_its_markers(page) for page in PAGES if examples(page.read_text())], ids=name
)
def test_examples_run(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with patch.dict(os.environ):  # What an example sets must not reach other tests.
        run(page, examples(page.read_text()))
    if tests := [str(path) for path in tmp_path.glob("test_*.py")]:
        command = [sys.executable, "-m", "pytest", "-q", "-o", "asyncio_mode=auto", "--rootdir=.", *tests]
        ran = subprocess.run(command, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stdout


def test_the_examples_of_the_tutorial_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for page in TUTORIAL:
        run(page, examples(page.read_text()))
    assert (tmp_path / "tickets.py").exists()


def test_a_wrong_example_is_found(tmp_path: Path) -> None:
    left_out = "<!-- not run: it is wrong -->\n```python\nb\n```"
    text = f"# Title\n\n```python\na = 1\n```\n\n{left_out}\n\n```python\nassert a == 2\n```\n"
    blocks = examples(text)
    assert [block.source for block in blocks] == ["a = 1\n", "assert a == 2\n"]
    with pytest.raises(AssertionError) as caught:
        run(tmp_path / "page.md", blocks)
    assert caught.tb.tb_next is not None
    assert caught.traceback[-1].lineno + 1 == text.split("\n").index("assert a == 2") + 1


@pytest.mark.parametrize("read", ["await stock.get('tea')", "stock.sync.get('tea')"])
def test_a_wrong_example_with_hidden_scaffolding_is_found(tmp_path: Path, read: str) -> None:
    hidden = "<!-- test\nimport coterie\napp = coterie.App('shop')\nstock = app.map('stock', int)\n-->\n"
    shown = f"<!-- in Cluster(app, nodes=1) -->\n```python\nassert {read}, 'no tea'\n```\n"
    with pytest.raises(AssertionError, match="no tea"):
        run(tmp_path / "page.md", examples(hidden + shown))
