"""Slow tests run in `make test` only if something that they stand on changed since they last passed.

`@pytest.mark.slow("src/coterie/engines/nats")` names the folders that a test is about, which may depend on a
parameter: `"src/coterie/engines/{engine}"`. The test also stands on `SHARED` and on its own folder.

`make test-all` runs every test. It writes hashes of the folders, and the names of the tests that failed, to
`last_full_run.json`. After a fix, `make test ARGS=--record` runs what failed or changed and updates the file.
Commit that file, so that a fresh clone knows of it.
"""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Container
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[1]
LAST_FULL_RUN = Path(__file__).with_name("last_full_run.json")
SHARED = {"src/coterie/ports", "src/coterie/engines/common", "src/coterie/testing/lab", "constraints.txt"}
PARTIAL = ("collectonly", "deselect", "ignore", "ignore_glob", "keyword", "lf", "markexpr", "maxfail")
"""Options of pytest that leave tests out."""
CONTENTS = pytest.StashKey[dict[str, str]]()


def contents() -> dict[str, str]:
    """Return a hash of each folder that tests may stand on, and of the versions of what is installed."""
    hashes: dict[Path, Any] = defaultdict(hashlib.sha256)
    folders = (ROOT / name for name in ("benchmarks", "deploy", "examples", "src", "tests"))
    for file in sorted(
        [ROOT / "constraints.txt", *(file for folder in folders for file in folder.rglob("*"))]
    ):
        if file.is_file() and file.suffix != ".pyc" and file != LAST_FULL_RUN:
            name = file.relative_to(ROOT)
            for place in name.parents[:-1] or [name]:
                hashes[place].update(f"{name} {hashlib.sha256(file.read_bytes()).hexdigest()}\n".encode())
    return {place.as_posix(): found.hexdigest()[:16] for place, found in sorted(hashes.items())}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="run all slow tests, whatever has changed")
    parser.addoption("--record", action="store_true", help="update last_full_run.json, as --all does")


def pytest_configure(config: pytest.Config) -> None:
    config.stash[CONTENTS] = contents()


def is_whole(config: pytest.Config) -> bool:
    """Return whether no part of the tests was asked for by its path."""
    return config.args == config.getini("testpaths")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--all") or not is_whole(config):
        return
    now, then = config.stash[CONTENTS], json.loads(LAST_FULL_RUN.read_text())
    unchanged = {place for place in now if now[place] == then.get(place)}
    for item in items:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        names = [name.format_map(parameters) for marker in item.iter_markers("slow") for name in marker.args]
        named = [_existing(name, now) for name in names]
        stands_on = {*named, *SHARED, item.path.parent.relative_to(ROOT).as_posix()}
        if named and stands_on <= unchanged and item.nodeid not in then.get("failed", []):
            reason = f"left to `make test-all`: {', '.join(named)} did not change since the last full run"
            item.add_marker(pytest.mark.skip(reason=reason))


def _existing(name: str, places: Container[str]) -> str:
    """Return the folder, or the nearest above it that exists: a test of Valkey stands on all engines."""
    return next(place.as_posix() for place in (Path(name), *Path(name).parents) if place.as_posix() in places)


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config
) -> None:
    """Record the run, if it was asked to cover all tests and reached its end."""
    wanted = config.getoption("--all") or config.getoption("--record")
    partial = any(config.getoption(name, None) for name in PARTIAL) or not is_whole(config)
    failures = [report for kind in ("failed", "error") for report in terminalreporter.stats.get(kind, [])]
    # A module that cannot be imported, or a worker that crashed, leaves tests that never ran.
    finished = exitstatus <= pytest.ExitCode.TESTS_FAILED and all(
        report.when in ("setup", "call", "teardown") for report in failures
    )
    if wanted and finished and not partial and not hasattr(config, "workerinput"):
        record = {"failed": sorted({report.nodeid for report in failures}), **config.stash[CONTENTS]}
        LAST_FULL_RUN.write_text(json.dumps(record, indent=1) + "\n")
