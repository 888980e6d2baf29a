"""`coterie runs`, without a node: what it shows of runs, and what becomes of them later."""

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from commands import coterie

from coterie import App, Workflow
from coterie._core.node import NodeConfig, connect
from coterie._core.node.target import load_app
from coterie._core.ports.context import current
from coterie._core.ports.store import ABSENT
from coterie._core.runs.client import Runs
from coterie._core.runs.state import (
    Ownership,
    Routing,
    RunOutcome,
    RunProgress,
    RunRecord,
    RunRequest,
    Status,
)
from coterie._ops.admin.runs import notes_of
from coterie.testing import Cluster

Run = Callable[..., Any]
PROGRAM = """
from pathlib import Path

from coterie import App, step, receive

app = App("flows")

@app.error
class Declined(Exception): ...

async def charge(cents: int) -> str:
    if cents > 100 and not Path("limit-lifted").exists():
        raise Declined("too much")
    return f"receipt {cents}"

async def refund(cents: int) -> None: ...

answered = app.signal("answered", bool)

@app.workflow
async def ask() -> bool:
    return await receive(answered)

@app.workflow
async def buy(cents: int) -> str:
    receipt = await step(charge, cents, undo=refund)
    if cents == 13 and not Path("mended").exists():
        raise KeyError("a bug")
    return receipt
"""


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "flows_for_commands.py").write_text(PROGRAM)

    def run(*words: str, fails: int = 0) -> Any:
        """Return what a command prints: as JSON, if that was asked for, or else as text."""
        code, out, err = coterie("runs", *words)
        assert code == fails, err
        return json.loads(out) if "--json" in words else out + err

    return run


def settle(*cents: int) -> None:
    """Run nodes until all runs have ended or are parked; start those for `cents` before."""
    app = load_app("flows_for_commands.py")

    async def work() -> None:
        async with Cluster(app, nodes=1, engine="sqlite:///.coterie/flows.db"):
            buy = app.declared(Workflow)["buy"]
            for each in cents:
                await buy.options(id=str(each)).start(each)
            for each in (5, 13, 500, "500.fork", *cents):
                with suppress(Exception):  # The commands show it.
                    await buy.handle(str(each)).result()

    Path(".coterie").mkdir(exist_ok=True)
    asyncio.run(work())


@pytest.mark.ci
def test_runs_are_listed_shown_retried_forked_and_cancelled(run: Run) -> None:
    target = "flows_for_commands.py"
    settle(5, 13, 500)
    _, parked, _ = run(target, "--json")["runs"]
    assert (parked["run"], parked["status"], parked["version"]) == ("buy/13", "parked", 1)
    assert "KeyError" in parked["note"]
    listed = run("list", target)
    assert "buy/13   parked  flows-1" in listed
    assert f"coterie runs show {target} buy/13" in listed
    ended = run(target, "--json", "--status", "done", "--status", "failed")["runs"]
    assert {each["run"]: each["status"] for each in ended} == {"buy/5": "done", "buy/500": "failed"}
    failed = run("show", target, "buy/500", "--json")
    assert failed["note"] == "Declined: too much"
    assert failed["arguments"] == {"cents": 500}
    assert [(step["step"], step["state"]) for step in failed["steps"]] == [
        ("charge", "failed"),
        ("undo charge", "undone"),
    ]
    shown = run("show", target, "buy/13")
    assert "parked, and needs an operator: the body raised KeyError" in shown
    assert "cannot continue it yet, for the same reason" in shown
    assert "undo charge:\n    coterie runs cancel" in shown

    Path("mended").touch()
    assert "cannot continue" not in run("show", target, "buy/13"), "it plays the body in this program"
    retried = {"changed": ["buy/13"], "left": ["buy/5"], "refused": {}, "after": "", "notes": []}
    assert run("retry", target, "buy/13", "buy/5", "--json") == {"retry": retried}
    assert "has undone its step 'charge'" in run("retry", target, "buy/500", fails=1)
    shown = run("show", target, "buy/500")
    assert "A retry would be refused: the run buy/500 has undone its step 'charge'" in shown
    assert f"coterie runs fork {target} buy/500" in shown
    assert run("fork", target, "buy/500") == "buy/500.fork has started\n"
    assert {each["status"] for each in run(target, "--json")["runs"] if not each["ended"]} == {"queued"}
    Path("limit-lifted").touch()
    settle()
    assert run("show", target, "buy/13", "--json")["result"] == "receipt 13"
    assert run("show", target, "buy/500.fork", "--json")["result"] == "receipt 500"
    assert all(each["ended"] for each in run(target, "--json")["runs"])
    assert [each["run"] for each in run(target, "--status", "failed", "--json")["runs"]] == ["buy/500"]
    assert run(target, "--status", "parked") == "There are no such runs.\n"
    assert run("cancel", target, "buy/5") == "buy/5 was left as it is\n"


@pytest.mark.ci
def test_failures_are_counted_and_arguments_are_shown_on_request(run: Run) -> None:
    target = "flows_for_commands.py"
    settle(5, 500, 501)
    counts = run("count", target, "--json")["counts"]
    assert (counts["failed"], counts["done"]) == (2, 1)
    assert f"coterie runs list {target} --task buy --status failed --error Declined" in run("count", target)
    for words in (["list"], ["count"], ["retry", "--yes"]):
        assert "--task buy" in run(*words, target, "--task", "buyy")
    assert "cents=" not in run(target, "--status", "failed")
    assert "cents=500" in run(target, "--status", "failed", "--show-arguments")
    run("fork", target, "buy/500")  # No node takes it.
    (waiting,) = coterie("queues", target, "--json").json["queues"]
    assert (waiting["queue"], waiting["waiting"]) == ("default", 1)
    assert waiting["oldest_s"] < 86400
    assert "default  1" in coterie("queues", target).stdout


def test_a_task_that_waits_for_a_thread_counts_as_waiting(run: Run) -> None:
    Path("only_a_task.py").write_text(
        "from coterie import App\napp = App('flows')\n@app.task\ndef mail() -> None: ...\n"
    )
    app = load_app("only_a_task.py")

    async def start() -> None:
        async with connect(app, config=NodeConfig(engine="sqlite:///.coterie/flows.db")):
            await app.declared(Workflow)["mail"].start()

    Path(".coterie").mkdir()
    asyncio.run(start())
    assert [each["waiting"] for each in coterie("queues", "only_a_task.py", "--json").json["queues"]] == [1]


@pytest.mark.ci
def test_a_run_is_terminated_without_a_node(run: Run) -> None:
    target = "flows_for_commands.py"
    settle(5, 13)
    assert run("terminate", target, "--all", "--yes").splitlines() == [
        "buy/13 was terminated",
        "note:  this finds 1 run. It will terminate them, and undo nothing",
    ]
    assert "buy/13 was terminated without being undone" in run("show", target, "buy/13")
    assert [step["step"] for step in run("show", target, "buy/13", "--json")["steps"]] == ["charge"]
    assert run("terminate", target, "buy/5") == "buy/5 was left as it is\n"


@pytest.mark.ci
def test_the_signal_command_wakes_a_waiting_run(run: Run) -> None:
    target = "flows_for_commands.py"
    app = load_app(target)

    async def work(*, until_done: bool) -> None:
        async with Cluster(app, nodes=1, engine="sqlite:///.coterie/flows.db"):
            handle = await app.declared(Workflow)["ask"].options(id="1").start()
            while not until_done and (await handle.status()).status != "waiting":
                await asyncio.sleep(0.01)
            if until_done:
                assert await handle.result() is True

    Path(".coterie").mkdir()
    asyncio.run(work(until_done=False))
    (waits,) = run(target, "--json")["runs"]
    assert waits["note"] == "waits for the signal 'answered'"
    assert f"signal {target} answered VALUE ask/1" in run("show", target, "ask/1")
    assert run("signal", target, "answered", "true", "ask/1") == "ask/1 was sent the signal 'answered'\n"
    asyncio.run(work(until_done=True))


def park(count: int, pivot: str = "", **facts: Any) -> None:
    """Store runs as if they had been parked."""
    app = load_app("flows_for_commands.py")

    async def work() -> None:
        async with connect(app, config=NodeConfig(engine="sqlite:///.coterie/flows.db")):
            runs = current().bindings[Runs]
            heads = (
                RunRecord(
                    workflow="buy",
                    id=f"{number:04}",
                    status=Status.PARKED,
                    request=RunRequest(
                        arguments=msgspec.msgpack.encode({"cents": number}), digest=b"", created=1e9, **facts
                    ),
                    progress=RunProgress(began=1e9, pivot=pivot),
                    outcome=RunOutcome(error="the bank is away"),
                )
                for number in range(count)
            )
            await asyncio.gather(
                *(runs.store.commit(runs.storage.change(None, ABSENT, head)) for head in heads)
            )

    Path(".coterie").mkdir(exist_ok=True)
    asyncio.run(work())


@pytest.mark.ci
def test_a_bulk_change_by_filter_needs_confirmation(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    target = "flows_for_commands.py"
    park(1101, attributes={"customer": "ada"})
    assert "There are more than 100" in run(target)
    assert "no runs were selected" in run("retry", target, fails=2)
    assert "not both" in run("retry", target, "buy/1", "--all", fails=2)
    assert "add --yes" in run("retry", target, "--all", fails=2)
    assert "'ada' has no value" in run("retry", target, "--attribute", "ada", fails=2)
    assert run("retry", target, "--attribute", "customer=bob", "--yes") == "There are no such runs.\n"
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("click.confirm", lambda text, abort: print(f"{text} asked, {abort}"))
    told = run("retry", target, "--attribute", "customer=ada", "--task", "buy")
    assert "This finds 1,101 runs." in told
    assert "asked, True" in told
    assert "... and 1,081 more" in told
    assert run("retry", target, "--all", "--yes", "--json")["retry"]["changed"] == []
    cancelled = run("cancel", target, "--task", "buy@1", "--yes", "--json")["cancel"]
    assert cancelled["changed"] == [f"buy/{number:04}" for number in reversed(range(1101))]


def test_a_failure_on_one_run_does_not_stop_a_bulk_action(run: Run) -> None:
    target = "flows_for_commands.py"
    park(3, pivot="charge")
    settle_one(target)
    refused = run("cancel", target, "--all", "--yes", "--json", fails=1)["cancel"]
    assert refused["changed"] == ["ask/1"]
    assert {path: error["code"] for path, error in refused["refused"].items()} == {
        f"buy/{number:04}": "conflict" for number in range(3)
    }
    told = run("cancel", target, "buy/0001", "buy/9", fails=1)
    assert "buy/0001 was refused: the run buy/0001 cannot be cancelled after its pivot 'charge'" in told
    assert "there is no run buy/9" in told


def settle_one(target: str) -> None:
    """Start a run that waits for a signal."""
    app = load_app(target)

    async def work() -> None:
        async with connect(app, config=NodeConfig(engine="sqlite:///.coterie/flows.db")):
            await app.declared(Workflow)["ask"].options(id="1").start()

    asyncio.run(work())


@pytest.mark.ci
def test_runs_are_forked_from_a_step_once(run: Run) -> None:
    target = "flows_for_commands.py"
    settle(5, 13, 500)
    assert run("fork", target, "buy/5", "--from-step", "charge") == "buy/5.charge has started\n"
    again = run("fork", target, "--status", "done", "--from-step", "charge", "--yes", fails=1)
    assert "the run buy/5.charge already exists" in again
    assert "has no steps 'refund'" in run("fork", target, "buy/5", "--from-step", "refund", fails=1)
    assert run("fork", target, "buy/5", "--from-step", "1", "--id", "new") == "buy/new has started\n"
    assert "--id requires exactly one run" in run(
        "fork", target, "--all", "--from-step", "1", "--id", "new", fails=2
    )


@pytest.mark.ci
def test_exported_runs_are_replayed(run: Run) -> None:
    target = "flows_for_commands.py"
    settle(5, 13, 500)
    file = Path("runs.json")
    exported = coterie("runs", "export", target)
    assert "left out 1 of the parked runs, such as buy/13" in exported.stderr
    file.write_text(exported.stdout)
    assert coterie("runs", "export", target).stdout == exported.stdout
    assert run("replay", target, "runs.json") == "2 of 2 recorded runs can continue with this code.\n"
    file.write_text(run("export", target, "buy/13"))
    (problem,) = run("replay", target, "runs.json", "--json", fails=1)["problems"].items()
    assert problem[0] == "buy/13"
    assert "KeyError" in problem[1]


async def test_the_note_of_a_run_says_why_it_is_waiting() -> None:
    app = App("noted")

    @app.workflow
    async def buy() -> None: ...

    async with Cluster(app, nodes=1) as cluster:
        runs: Runs = cluster.nodes[0]._call.bindings[Runs]
        now = runs.clock.time()

        async def note(
            status: Status, workflow: str = "buy", began: float = now, queue: str = "", **ownership: str
        ) -> str:
            head = RunRecord(
                workflow=workflow,
                id="1",
                status=status,
                request=RunRequest(arguments=b"", digest=b"", created=now - 900),
                routing=Routing(queue=queue),
                ownership=Ownership(**ownership),
                progress=RunProgress(began=began),
            )
            return (await notes_of(runs, [head]))["buy/1"]

        while not runs.nodes:
            await asyncio.sleep(0.002)
        owner = runs.nodes[0].id
        assert await note(Status.RUNNING, owner=owner) == ""
        assert await note(Status.RUNNING, owner=owner, began=now - 300) == "has not finished a step for 5 min"
        assert "has lost its node old" in await note(Status.RUNNING, owner="x", node="old")
        assert await note(Status.WAITING) == ""
        assert (
            await note(Status.QUEUED, workflow="buy@2")
            == "waits for a node with buy version 2: deploy that version, or terminate the run"
        )
        assert (
            await note(Status.QUEUED, queue="mails")
            == "waits in the queue 'mails', which is not declared: declare it, or cancel the run"
        )


def test_batches_show_their_progress(run: Run) -> None:
    program = "from coterie import App\napp = App('sums')\n@app.task\ndef half(n: int) -> float: return 1 / n"
    Path("sums.py").write_text(program)
    app = load_app("sums.py")

    async def work() -> None:
        async with Cluster(app, nodes=1, engine="sqlite:///.coterie/sums.db"):
            async for _ in (await app.declared(Workflow)["half"].map(range(4), id="first")).results():
                pass
        async with app.connect():
            await app.declared(Workflow)["half"].map(range(9), id="second")

    Path(".coterie").mkdir()
    asyncio.run(work())
    found = run("batches", "sums.py", "--json")["batches"]
    assert [
        (each["batch"], each["state"], each["done"], each["failed"], each["inputs"]) for each in found
    ] == [
        ("half/second", "running", 0, 0, 9),
        ("half/first", "done", 3, 1, 4),
    ]
    assert "█" * 20 in run("batches", "sums.py")
