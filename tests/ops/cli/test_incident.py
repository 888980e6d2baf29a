"""An operator works through an incident on the command line, by pasting the commands that it suggests."""

import asyncio
import shlex
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from commands import Ran, coterie

from coterie import Workflow
from coterie._core.kernel.command_line import CommandLine
from coterie._core.node.target import load_app
from coterie._core.tasks import bulk
from coterie.errors import RemoteError, Unavailable
from coterie.testing import Cluster

ENGINE = "sqlite:///elsewhere.db"
"""Not the default, so a suggested command works only if it keeps --engine."""
PROGRAM = """
from coterie import App, Retry

app = App("billing")
app.queue("mail", concurrency=8)

@app.task(retry=Retry(attempts=1))
async def bill(customer: int) -> None:
    if customer < 6:
        raise [KeyError, KeyError, KeyError, ValueError, ValueError, TypeError][customer]("vat")
"""


@pytest.fixture(autouse=True)
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("billing.py").write_text(PROGRAM)
    Path("coterie.toml").write_text('program = "billing.py"')


def bill_customers(count: int) -> None:
    app = load_app("billing.py")

    async def work() -> None:
        async with Cluster(app, nodes=1, engine=ENGINE):
            for customer in range(count):
                with suppress(RemoteError):
                    await app.declared(Workflow)["bill"].options(id=str(customer)).run(customer)

    asyncio.run(work())


def run(words: str, status: int = 0) -> Ran:
    ran = coterie(*shlex.split(words), "--engine", ENGINE)
    assert ran.returncode == status, ran
    return ran


def paste(output: str, *more: str) -> Ran:
    """Run the last command that `output` suggests."""
    *_, line = (line for line in output.splitlines() if line.startswith("  coterie runs"))
    return coterie(*shlex.split(line)[1:], *more)


def names(ran: Ran) -> list[str]:
    return [each["run"] for each in ran.json["runs"]]


def audit_targets(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [vars(each)["target"] for each in caplog.records if each.name == "coterie.audit"]


@pytest.mark.ci
def test_an_incident(caplog: pytest.LogCaptureFixture) -> None:
    bill_customers(7)
    assert "6 of 7 runs of bill failed" in run("doctor", status=1).stdout
    overview = run("runs count").stdout
    assert "median waiting  median running" in overview
    groups = run("runs count --since 2h --json").json["errors"]
    assert {each["error"]: each["count"] for each in groups} == {
        "KeyError": 3,
        "ValueError": 2,
        "TypeError": 1,
    }
    assert names(run("runs --argument customer=4 --json")) == ["bill/4"]
    shown = run("runs show bill/4").stdout
    for detail in ("attempts      1", "last error    ValueError: vat", "waiting time", "running time"):
        assert detail in shown
    first_page = run("runs --status failed --limit 2").stdout
    assert names(paste(first_page, "--json")) == ["bill/3", "bill/2"]

    run("queues pause default")
    assert "needs confirmation" in paste(overview).stderr
    assert "this finds 3 runs" in paste(overview, "--yes").stderr
    assert audit_targets(caplog)[-1] == "billing count=3 task=bill status=failed error=KeyError@4ecb6d04"
    assert run("runs").stdout.count("the queue 'default' is paused") == 3

    deleted = run("runs delete --status failed --since 2h --limit 2 --yes")
    assert "frees their ids" in deleted.stderr
    assert "2h" not in deleted.stderr, "that would select other runs later"
    rest = paste(deleted.stderr)
    assert rest.stdout == "bill/3 was deleted\n"
    assert "To continue" not in rest.stderr
    assert "4 runs in all" in run("runs count --task bill").stdout


@pytest.mark.ci
@pytest.mark.parametrize(("number", "outage"), [(signal.SIGINT, False), (signal.SIGTERM, True), (None, True)])
def test_an_interrupted_action_says_how_to_continue(
    number: int | None, outage: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    bill_customers(3)
    retry = bulk.retry

    async def interrupted(runs: Any, path: str, **options: bool) -> bool:
        if path == "bill/1" and number:
            signal.raise_signal(number)
        changed = await retry(runs, path, **options)
        if path == "bill/1" and outage:
            raise Unavailable("the reply was lost")
        return changed

    monkeypatch.setattr(bulk, "_CONCURRENCY", 2)
    monkeypatch.setattr(bulk, "retry", interrupted)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
    try:
        stopped = run("runs retry --all --yes", status=130 if number else 1)
    finally:
        signal.signal(signal.SIGINT, before)
    assert ("check them: bill/1" in stopped.stderr) == outage
    assert audit_targets(caplog) == [f"billing count={1 if outage else 2} all=True"]
    assert paste(stopped.stderr).stdout == "bill/0 is being retried\n"


def test_queues_are_changed_before_any_node_has_run(caplog: pytest.LogCaptureFixture) -> None:
    assert "This does not stop" in run("queues pause --all").stdout
    run("queues set mail --concurrency 2")
    assert "yes     concurrency 2 (in the code: 8)" in run("queues").stdout
    bill_customers(0)
    assert "all runs and schedules are paused" in caplog.text


def test_the_audit_line_masks_secrets_in_a_filter(caplog: pytest.LogCaptureFixture) -> None:
    run("runs delete --argument url=postgres://ada:hunter2@db/shop --yes")
    assert audit_targets(caplog) == ["billing count=0 arguments=url=postgres://db/shop"]


def test_a_launcher_replaces_the_target_and_leaves_arguments_alone() -> None:
    commands = CommandLine()
    commands.launcher = "manage.py"
    assert commands.suggest("see `coterie doctor`") == "see `manage.py coterie doctor`"
    path = "'a/: coterie run TARGET'"
    assert commands.suggest(f"coterie runs show TARGET {path}") == f"manage.py coterie runs show {path}"
