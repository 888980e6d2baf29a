"""Common slips of the first week get a hint that says what to write instead."""

import logging
import re
from pathlib import Path

import pytest
from commands import coterie
from virtual import on_cluster

from coterie import App
from coterie.errors import Parked

PROGRAM = """
from coterie import App

app = App("papers")

@app.task
def archive() -> None: ...

@app.task
def ingest() -> None: ...
"""
app = App("hints")


@app.task
async def add(a: int, b: int) -> int:
    return a + b


@app.workflow
async def forgets_step(waits: bool) -> None:
    if waits:
        await add(1, 2)
    else:
        await add.start(1, 2)


@on_cluster(app, needs_virtual_time=True)
async def test_a_task_that_a_body_calls_directly_needs_a_step() -> None:
    with pytest.raises(Parked, match=re.escape("write `step(add, a, b)`")):
        await forgets_step(True)
    with pytest.raises(Parked, match=re.escape("write `step(add.start, a, b)`")):
        await forgets_step(False)


def test_an_id_suggests_its_run(tmp_path: Path) -> None:
    (tmp_path / "papers.py").write_text(PROGRAM)
    coterie("runs", "start", "papers.py", "ingest", "--id", "in/a.pdf", cwd=tmp_path)
    for given in ("in/a.pdf", "ingest/in/a.pdf"):
        ran = coterie("runs", "show", "papers.py", given, cwd=tmp_path)
        assert "did you mean ingest/in%2Fa.pdf?" in ran.stderr
    assert "did you mean" not in coterie("runs", "show", "papers.py", "b.pdf", cwd=tmp_path).stderr


def test_a_worker_is_started_with_run() -> None:
    assert "Did you mean 'run'?" in coterie("worker").stderr


def test_an_audit_line_says_each_thing_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "papers.py").write_text(PROGRAM)
    monkeypatch.setattr(logging.root, "handlers", [])
    ran = coterie("runs", "start", "papers.py", "ingest", "--id", "a", cwd=tmp_path)
    (line,) = [each for each in ran.stderr.splitlines() if "coterie.audit" in each]
    assert line.endswith(": runs start 'papers name=ingest id=a': ok")
    assert line.count("operator:") == 1
