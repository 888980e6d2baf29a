"""Each log line of a run names it, and a setting links the run to the platform that stores the lines."""

import io
import json
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from commands import coterie
from virtual import virtual

from coterie import App, LogFormatter, LogHandler, Node, NodeConfig, Retry, deadline, step
from coterie._ops.admin.run_details import show_run
from coterie.errors import InvalidConfiguration
from coterie.testing import Cluster

log = logging.getLogger("billing")
app = App("billing")
app.on_failure(lambda error, run: log.warning("in a hook"))


def on_a_thread() -> None:
    log.warning("on a thread")


async def on_the_loop() -> None:
    with deadline(5):
        log.warning("on the loop")


@app.task(retry=Retry(attempts=2))
async def child() -> None:
    log.warning("in a child")
    raise KeyError("vat")


@app.workflow
async def bill() -> None:
    log.warning("in the body")
    await step(on_a_thread)
    await step(on_the_loop)
    with suppress(KeyError):
        await step(child.options(id="c"))


@app.task
async def warn(times: int) -> None:
    for _ in range(times):
        log.warning("no address")


@virtual
async def test_each_line_names_its_own_run(caplog: pytest.LogCaptureFixture) -> None:
    async with Cluster(app, nodes=1):
        await bill.options(id="a/b").run()
        log.warning("outside")
    runs = {each.getMessage(): vars(each)["coterie_run"] for each in caplog.records}
    assert {runs.pop(each) for each in ("in the body", "on a thread", "on the loop")} == {"bill/a%2Fb"}
    assert runs.pop("outside") == ""
    assert {"in a child", "in a hook"} < runs.keys()
    assert set(runs.values()) == {"child/c"}  # This includes Coterie's lines about the failures.


async def written_lines(runs: int, times: int) -> list[dict[str, object]]:
    stream = io.StringIO()
    handler = LogHandler(stream, window_s=3600)
    handler.setFormatter(LogFormatter("json"))
    log.addHandler(handler)
    try:
        async with Cluster(app, nodes=1):
            for number in range(runs):
                await warn.options(id=str(number)).run(times)
    finally:
        log.removeHandler(handler)
    handler.flush()
    return [json.loads(line) for line in stream.getvalue().splitlines()]


async def test_a_warning_is_written_once_for_each_of_a_hundred_runs() -> None:
    *lines, count = await written_lines(runs=110, times=2)
    assert [line["run"] for line in lines] == [f"warn/{number}" for number in range(100)]
    assert (count["repeated"], count.get("run")) == (120, None)


async def test_the_count_of_one_run_names_it() -> None:
    _, count = await written_lines(runs=1, times=3)
    assert (count["repeated"], count["run"]) == (2, "warn/0")


PROGRAM = """
from coterie import App

app = App("linked")

@app.task
def bill() -> None: ...
"""


def test_a_run_links_to_its_logs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "linked.py").write_text(PROGRAM)
    coterie("runs", "start", "linked.py", "bill", "--id", "a&b #1", cwd=tmp_path)
    show = ("runs", "show", "linked.py", "bill/a&b #1")
    assert coterie(*show, "--json", cwd=tmp_path).json["logs_url"] is None

    rest = '&panes={"a":{}}&long=' + "x" * 500
    monkeypatch.setenv("COTERIE_LOGS_URL", "https://logs.example.org/?q={run}&from={since}&to={until}" + rest)
    run = coterie(*show, "--json", cwd=tmp_path).json
    query = parse_qs(urlsplit(run["logs_url"]).query)
    assert query["q"] == ["bill/a&b #1"]
    since, until = (datetime.fromisoformat(query[name][0]).timestamp() for name in ("from", "to"))
    assert since < run["started"] < until
    (line,) = [each for each in coterie(*show, cwd=tmp_path).stdout.splitlines() if each.startswith("logs ")]
    assert line.endswith(rest)


async def test_a_run_links_to_its_trace(spans: Callable[[], Sequence[Any]], tmp_path: Path) -> None:
    traced = App("traced")

    @traced.task
    async def bill() -> None: ...

    template = "https://traces.example/{trace}?a={}"
    node = Node(traced, NodeConfig(engine=f"sqlite:///{tmp_path}/engine.db", http="off", trace_url=template))
    await node.start()
    try:
        await bill.options(id="1").run()
        shown = await show_run(node.runtime, "bill/1")
    finally:
        await node.close()
    [trace_id] = {f"{span.context.trace_id:032x}" for span in spans()}
    assert shown.trace_url == f"https://traces.example/{trace_id}?a={{}}"
    with pytest.raises(InvalidConfiguration, match="trace_url must begin with http"):
        NodeConfig(trace_url="javascript:alert({trace})")


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("javascript:alert({run})", "must begin with http"),
        ("https://{run}/", "must begin with http"),
        ("https://ada:hunter2@logs/{run}", "without a user or a password"),
        ("https://logs/?q={run} x", "must not contain spaces"),
        ("https://logs/?q={run}&from={start}", "unknown placeholder {start}"),
        ("https://logs/", "must contain the placeholder {run}"),
    ],
)
def test_a_wrong_link_is_refused(tmp_path: Path, url: str, problem: str) -> None:
    (tmp_path / "linked.py").write_text(PROGRAM)
    (tmp_path / "coterie.toml").write_text(f"[telemetry]\nlogs_url = '{url}'")
    ran = coterie("runs", "list", "linked.py", cwd=tmp_path)
    assert ran.returncode == 2
    assert problem in ran.stderr
    assert "hunter2" not in ran.stderr
