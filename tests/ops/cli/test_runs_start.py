"""`coterie runs start` starts a task or a workflow by name, and can wait for its result."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from commands import Ran, coterie

PROGRAM = """
import logging

from coterie import App, Retry

app = App("starts")

@app.task
async def log_in(user: str, password: str = "") -> dict[str, str]:
    return {"user": user, "access_token": "t-" + password}

@app.workflow(name="checkout", version=10)
async def newest(sku: str) -> None: ...

@app.workflow(name="checkout", version=2)
async def older(sku: str) -> None: ...

@app.workflow
async def checkout(sku: str) -> None: ...

@app.task(retry=Retry(attempts=1))
async def fail() -> None:
    raise KeyError("vat")

@app.workflow
async def park() -> None:
    raise KeyError("vat")

@app.task(keep_s=0)
async def forget() -> None: ...

@app.every(3600)
async def sweep() -> None: ...

@app.task(process=True)
def crunch() -> None:
    logging.getLogger("starts").warning("in a process")
"""
COMMAND = (sys.executable, "-m", "coterie")


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("starts.py").write_text(PROGRAM)


@pytest.fixture
def node() -> Iterator[None]:
    words = (*COMMAND, "run", "starts.py", "--http", "off", "--until-eof", "--processes", "1")
    with (
        Path("node.log").open("w") as log,
        subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log) as process,
    ):
        assert process.stdout is not None
        assert b"is ready" in process.stdout.readline()
        yield


def start(*words: str) -> Ran:
    return coterie("runs", "start", "starts.py", *words)


def stored() -> dict[str, int]:
    runs = coterie("runs", "list", "starts.py", "--json").json["runs"]
    return {run["run"]: run["version"] for run in runs}


def test_the_newest_version_starts_unless_one_is_named() -> None:
    for name in ("checkout", "checkout@1", "checkout@2"):
        assert start(name, '{"sku": "tea"}', "--id", name[-1]).returncode == 0
    assert stored() == {"checkout/t": 10, "checkout/1": 1, "checkout/2": 2}


def test_an_id_starts_once_and_the_audit_line_has_no_arguments(caplog: pytest.LogCaptureFixture) -> None:
    words = ("log_in", '{"user": "ada", "password": "hunter2"}', "--id", "a")
    first = start(*words)
    assert first.stdout == "log_in/a has started\n"
    assert "no node is running" in first.stderr
    assert [vars(each)["target"] for each in caplog.records] == ["starts name=log_in id=a"]
    assert start(*words, "--json").json == {"run": "log_in/a", "existed": True}
    assert start("log_in", '{"user": "bob"}', "--id", "a").returncode != 0


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["log_in"], "user"),
        (["log_in", '{"user": 7}'], "user"),
        (["log_in", '{"user": "ada", "pasword": ""}'], "pasword"),
        (["log_in", "[]"], "object"),
        (["log_in", "{user}"], "not JSON"),
        (["log_in", '{"user": "ada"}', "--id", ""], "must not be empty"),
        (["login"], "did you mean log_in?"),
        (["checkout@3"], "did you mean checkout@"),
        (["sweep"], "schedules run"),
        (["forget", "--wait"], "keeps no results"),
    ],
)
def test_a_wrong_command_starts_nothing(words: list[str], problem: str) -> None:
    ran = start(*words)
    assert ran.returncode == 2
    assert problem in ran.stderr
    assert not stored()


@pytest.mark.ci
@pytest.mark.usefixtures("node")
def test_waiting_prints_the_masked_result_or_the_way_to_the_error() -> None:
    done = start("log_in", '{"user": "ada", "password": "hunter2"}', "--wait")
    assert json.loads(done.stdout) == {"user": "ada", "access_token": "(secret)"}
    for name, status in (("fail", "failed"), ("park", "parked")):
        ran = start(name, "--id", "a", "--wait", "--json")
        assert (ran.returncode, ran.json["status"]) == (1, status)
        assert "vat" in ran.json["error"]
        assert f"runs show starts.py {name}/a" in ran.stderr


@pytest.mark.ci
@pytest.mark.usefixtures("node")
def test_a_line_from_a_worker_process_names_the_run() -> None:
    assert start("crunch", "--id", "a", "--wait", "--json").json["result"] is None
    assert "in a process run=crunch/a" in Path("node.log").read_text()


@pytest.mark.ci
def test_waiting_says_that_no_node_runs_and_ctrl_c_leaves_the_run() -> None:
    words = (*COMMAND, "runs", "start", "starts.py", "fail", "--id", "a", "--wait")
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert any("no node is running" in line for line in process.stderr)
        os.kill(process.pid, signal.SIGINT)
        assert "The run continues" in process.stderr.read()
    assert process.returncode == 130
    assert coterie("runs", "show", "starts.py", "fail/a", "--json").json["status"] == "queued"
