"""The docs are up to date where a machine can tell."""

import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

import coterie.errors
from coterie import access, actors, events, ledger, replicated, services, two_phase
from coterie._ops.cli.extensions import WORDS
from coterie._ops.cli.main import _cli

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    [
        *ROOT.glob("*.md"),
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob("examples/**/README.md"),
        ROOT / "deploy/README.md",
    ]
)
LINK = re.compile(r"\[[^\]]*\]\((?!https?:)([^)#\s]*)(?:#([^)]*))?\)")
CODE = re.compile(r"^ *```.*?^ *```$|<!-- test\n.*?^-->$", re.DOTALL | re.MULTILINE)


def without_code(page: Path) -> str:
    return CODE.sub("", page.read_text())


def has_anchor(page: Path, anchor: str) -> bool:
    """Return whether a heading has this anchor, or an entry of the API reference includes this name."""
    text = without_code(page)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    if anchor in {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}:
        return True
    return any(f"{anchor}.".startswith(f"{name}.") for name in re.findall(r"^::: (\S+)", text, re.MULTILINE))


def leads_somewhere(target: Path, anchor: str) -> bool:
    return target.exists() and (not anchor or has_anchor(target, anchor))


def test_links_lead_somewhere() -> None:
    assert not [
        f"{page.relative_to(ROOT)}: {path}#{anchor}"
        for page in PAGES
        for path, anchor in LINK.findall(page.read_text())
        if not leads_somewhere(page.parent / path if path else page, anchor)
    ]


def test_links_from_errors_alerts_and_the_console_lead_somewhere() -> None:
    files = [path for top in ("src", "deploy") for path in (ROOT / top).rglob("*") if path.is_file()]
    links = [
        (file, path, anchor)
        for file in files
        if file.suffix != ".pyc"
        for path, anchor in re.findall(
            r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", file.read_text(errors="replace")
        )
    ]
    assert len(links) > 30
    assert not [
        f"{file.relative_to(ROOT)}: {path}#{anchor}"
        for file, path, anchor in links
        if not leads_somewhere(ROOT / path, anchor)
    ]


def test_only_the_changelog_and_the_guide_to_upgrading_name_releases() -> None:
    """A number such as 0.5 counts as a release, unless it has a unit, is code, or fills a cell of a table."""
    minors = "|".join(map(str, range(1, int(coterie.__version__.split(".")[1]) + 1)))
    release = re.compile(rf"(?<![\w.])0\.(?:{minors})(?:\.\d+)?(?!\.?\d)")
    not_a_release = re.compile(
        r"<!-- generated.*?<!-- end -->|`[^`]*`|\|[ *-]*\d+\.\d+[ *]*(?=\|)"
        r"|\d\.\d+\s(?:[mµ]?s|seconds|[kMG]B|%|times|of)(?!\w)",
        re.DOTALL,
    )
    assert not [
        f"{page.relative_to(ROOT)}: {line}"
        for page in PAGES
        if page.name not in {"CHANGELOG.md", "upgrade-coterie.md"}
        for line in not_a_release.sub("", without_code(page)).splitlines()
        if release.search(line)
    ]


@pytest.mark.ci
def test_the_tables_and_the_types_of_sync_are_what_the_code_says() -> None:
    ran = subprocess.run(
        [sys.executable, "docs/generate.py", "--check"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr


def is_command(words: list[str]) -> bool:
    found: click.Command | None = _cli
    for word in words:
        if isinstance(found, click.Group):
            context = click.Context(found)
            context.meta[WORDS] = words
            found = found.get_command(context, word)
    return found is not None


@pytest.mark.ci
def test_every_command_that_is_shown_exists() -> None:
    shown = re.compile(
        r"(?:^ *|[`(/]|(?<!b)\"|[$:;|#] +|manage.py )coterie((?: [a-z][a-z-]*(?![\w/:-]|\.\w))+)",
        re.MULTILINE,
    )
    kinds = {".py", ".js", ".md", ".yml", ".yaml", ".toml", ".service", ".sh"}
    files = [path for top in ("docs", "src", "examples", "deploy") for path in (ROOT / top).rglob("*")]
    found = {
        (str(path.relative_to(ROOT)), f"coterie{words}")
        for path in (ROOT / "README.md", *files)
        if path.suffix in kinds and path.name != "extension.md"
        for words in shown.findall(path.read_text())
    }
    assert len(found) > 200
    assert not [(file, line) for file, line in sorted(found) if not is_command(line.split()[1:])]


def test_every_guide_is_in_the_index() -> None:
    index = (ROOT / "docs/how-to/index.md").read_text()
    guides = [page.relative_to(ROOT / "docs/how-to") for page in ROOT.glob("docs/how-to/*/*.md")]
    assert not [guide for guide in guides if f"({guide})" not in index]


def test_every_example_is_in_the_index_of_examples() -> None:
    index = (ROOT / "examples/README.md").read_text()
    names = [path.name for path in (ROOT / "examples").glob("[!_.]*") if path.suffix in {".py", ""}]
    assert not [name for name in names if f"]({name}" not in index]


def test_every_page_is_in_the_navigation_of_the_site() -> None:
    nav = (ROOT / "zensical.toml").read_text()
    assert not [page for page in PAGES if f'"{page.relative_to(ROOT)}"' not in nav]


def test_every_public_name_is_in_the_api_reference() -> None:
    pages = "".join(page.read_text() for page in (ROOT / "docs/reference/api").glob("*.md"))
    listed = {*re.findall(r"^::: .*\.(\w+)$", pages, re.MULTILINE), *coterie.errors.__all__}
    assert (
        not {
            *coterie.__all__,
            *(
                name
                for each in (access, actors, events, ledger, replicated, services, two_phase)
                for name in each.__all__
            ),
        }
        - listed
    )


def test_the_maps_of_the_sources_name_files_that_exist() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text() + (ROOT / "docs/contributing/internals.md").read_text()
    files = [f"/{path.relative_to(ROOT)}" for top in ("src", "tests") for path in (ROOT / top).rglob("*.py")]
    named = re.findall(r"`([\w/]+\.py)`", text)
    assert len(named) > 50
    assert not [name for name in named if not any(file.endswith(f"/{name}") for file in files)]


def test_promises_name_tests_that_exist() -> None:
    promises = "".join((ROOT / f"docs/reference/{page}.md").read_text() for page in ("promises", "stability"))
    places = re.findall(r"`(tests/[\w/.*]+)", promises)
    sources = "".join(path.read_text() for path in (ROOT / "tests").rglob("*.py"))
    known = {*re.findall(r"def (test_\w+)", sources), *(path.stem for path in (ROOT / "tests").rglob("*.py"))}
    assert len(places) > 100
    assert not [place for place in places if not any(ROOT.glob(place))]
    assert not set(re.findall(r"\b(test_\w+)\b(?![*.]{2}|\*)", promises)) - known


def test_all_files_name_the_same_python() -> None:
    version = (ROOT / ".python-version").read_text().strip()
    assert f'requires-python = ">={version}"' in (ROOT / "pyproject.toml").read_text()
    files = [ROOT / "README.md", ROOT / "Makefile", *ROOT.glob("deploy/**/Containerfile")]
    for file in files:
        assert set(re.findall(r"[Pp]ython[ :]?(3\.\d+)", file.read_text())) == {version}, file
