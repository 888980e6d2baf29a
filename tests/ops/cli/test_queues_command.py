"""`coterie queues` shows and changes the keys of a queue, and `runs` starts and moves runs with keys."""

import json
from pathlib import Path

import pytest
from commands import coterie

PROGRAM = """
from coterie import App

app = App("crm")
syncs = app.queue("syncs", concurrency=4, per_key=1)

@app.task(queue=syncs)
async def sync() -> None: ...
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("crm.py").write_text(PROGRAM)


def run(command: str, *words: str) -> str:
    ran = coterie(*command.split(), "crm.py", *words)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def test_a_key_is_started_paused_limited_and_shown() -> None:
    for id_, key in enumerate(["a b", "a b", "c"]):
        run("runs start", "sync", "--id", str(id_), "--key", key, "--attribute", "plan=pro")
    run("queues pause", "syncs", "--key", "a b")
    assert "paused, per_s 0.5" in run("queues set", "syncs", "--key", "a b", "--per-s", "0.5")
    [backlog, _] = json.loads(run("queues keys", "syncs", "--json"))["backlogs"]
    assert (backlog["key"], backlog["waiting"], backlog["limits"]["paused"]) == ("a b", 2, True)
    assert "The longest backlogs in syncs" in run("queues")
    assert "the key 'a b' in the queue 'syncs' is paused" in run("runs show", "sync/0")
    assert json.loads(run("runs show", "sync/0", "--json"))["attributes"] == {"plan": "pro"}
    run("runs reschedule", "sync/2", "--at", "2h")
    assert "coterie runs reschedule" in run("runs show", "sync/2")


def test_an_empty_key_does_not_pause_the_whole_queue() -> None:
    assert coterie("queues", "pause", "crm.py", "syncs", "--key", "").returncode != 0
    assert not any(each["paused"] for each in json.loads(run("queues", "--json"))["queues"])
