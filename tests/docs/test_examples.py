"""Every example in the docs runs.

Each block of Python in README.md and docs/*.md is run as it stands: the blocks of one page one after
another in one namespace, in an empty folder. A block that begins with `# name.py` is saved there under that
name as well; tests that were saved run at the end. One that cannot be run has a comment above it that says
why: `<!-- not run: reason -->`. The pages of docs/tutorial share one folder, since they build one program.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
TUTORIAL = sorted((ROOT / "docs/tutorial").glob("*.md"))
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
FILE = re.compile(r"# (\w+\.py)\n")
NOT_RUN = re.compile(r"<!-- not run: \S.* -->\s*$")


@dataclass(frozen=True)
class Example:
    """A block of Python, and the line of the page that it begins at."""

    source: str
    line: int


def examples(text: str) -> list[Example]:
    """Return the blocks of a page that are to be run."""
    return [
        Example(found[1], text.count("\n", 0, found.start(1)))
        for found in BLOCK.finditer(text)
        if not NOT_RUN.search(text[: found.start()])
    ]


def run(page: Path, blocks: list[Example]) -> None:
    """Run `blocks` as one module. A traceback leads to the line of the page."""
    sys.path.insert(0, "")  # A block can import what was saved before.
    module = ModuleType(f"examples_of_{page.stem.replace('-', '_')}")
    module.__file__ = str(page)  # A task with `process=True` needs one.
    sys.modules[module.__name__] = module  # Where dataclasses and type hints look names up.
    try:
        for block in blocks:
            if named := FILE.match(block.source):
                Path(named[1]).write_text(block.source)
                sys.modules.pop(Path(named[1]).stem, None)  # Another test may have imported one of this name.
            code = compile("\n" * block.line + block.source, str(page), "exec", dont_inherit=True)
            exec(code, vars(module))
    finally:
        sys.path.remove("")
        del sys.modules[module.__name__]
        for saved in Path().glob("*.py"):
            sys.modules.pop(saved.stem, None)  # Other pages may save modules of these names.


def name(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


def with_its_markers(page: Path) -> object:
    servers = re.findall(r'lab\.start\("(\w+)"', page.read_text())
    tier = pytest.mark.end_to_end if page.name == "README.md" else pytest.mark.slow
    return pytest.param(page, marks=[tier, pytest.mark.servers(*servers)])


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
