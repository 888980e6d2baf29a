"""A failed run leaves a log line and a traceback, and the app's hooks hear of it."""

import asyncio
import json
import logging
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from commands import coterie

from coterie import App, Retry, RunInfo, current_run, sleep, step
from coterie.errors import CoterieError, InvalidArgument, NotFound, TimedOut
from coterie.testing import Cluster

ONCE = Retry(attempts=1)


class DeclinedError(Exception):
    pass


async def fail(how: str) -> None:
    raise {"bug": KeyError, "declined": DeclinedError, "missing": NotFound}[how]("tea")


@pytest.mark.parametrize(
    ("how", "reported"),
    [
        ("bug", ["KeyError"]),
        ("missing", ["NotFound"]),
        ("body", ["ZeroDivisionError"]),
        ("timeout", ["TimedOut"]),
        ("parked", ["KeyError"]),
        ("declined", []),
        ("cancelled", []),
        ("expected", []),
    ],
)
async def test_each_unexpected_end_of_a_workflow_is_reported_once(
    how: str, reported: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    app, heard = App("shop"), list[tuple[str, str, str]]()
    app.error(DeclinedError)

    @app.on_failure
    def note(error: BaseException, run: RunInfo) -> None:
        heard.append((type(error).__name__, run.name, run.id))

    @app.workflow
    async def order() -> float:
        if how in {"timeout", "cancelled"}:
            await sleep(60)
        elif how == "expected":
            with suppress(NotFound):
                await step(fail, "missing")
            return 0
        elif how != "body":
            await step(fail, "bug" if how == "parked" else how, retry=ONCE, pivot=how == "parked")
        return 1 / 0

    async with Cluster(app, nodes=1, lease_s=60):
        run = await order.options(id="7", timeout_s=0.05 if how == "timeout" else None).start()
        if how == "cancelled":
            await run.cancel()
        with suppress(CoterieError, DeclinedError):
            await run.result()
        while len(heard) < len(reported):  # A run is parked before the hook is called.
            await asyncio.sleep(0.001)
    assert heard == [(name, "order", "7") for name in reported]
    lines = [each for each in caplog.records if each.levelno >= logging.ERROR]
    assert [("order/7" in each.getMessage(), bool(each.exc_info)) for each in lines] == [(True, True)] * len(
        heard
    )


async def test_a_broken_hook_neither_hides_the_failure_nor_stops_other_hooks(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app, heard = App("shop"), list[int]()
    app.on_failure(lambda *_: 1 / 0)

    @app.on_failure
    async def note(_: BaseException, run: RunInfo) -> None:
        heard.append(run.attempt)

    @app.task(retry=Retry(attempts=3, base_s=0.001))
    async def huge() -> None:
        raise ValueError("x" * 1_000_000)

    async with Cluster(app, nodes=1, lease_s=60):
        with pytest.raises(CoterieError) as raised:
            await huge()
        with pytest.raises(InvalidArgument, match="can only be called in a task"):
            current_run()
    assert heard == [3]
    assert "an on_failure hook raised" in caplog.text
    [traceback] = raised.value.__notes__
    assert ("in huge" in traceback, len(traceback) < 9000) == (True, True)


async def test_the_traceback_of_a_timeout_shows_where_the_task_was_waiting() -> None:
    app = App("shop")

    @app.task(retry=ONCE, timeout_s=0.01)
    async def hang() -> None:
        await asyncio.Event().wait()

    async with Cluster(app, nodes=1, lease_s=60):
        with pytest.raises(TimedOut) as raised:
            await hang()
    assert "asyncio.Event().wait()" in raised.value.__notes__[0]


async def test_a_timeout_error_on_a_thread_keeps_its_traceback() -> None:
    app = App("shop")

    @app.task(retry=ONCE)
    def ask_the_bank() -> None:
        raise TimeoutError

    async with Cluster(app, nodes=1, lease_s=60):
        with pytest.raises(CoterieError) as raised:
            await ask_the_bank()
    assert "in ask_the_bank" in raised.value.__notes__[0]


PROGRAM = """
import json, threading
import sentry_sdk
from coterie import App, CoterieError, Retry
from coterie.testing import Cluster

events = []
options = {"auto_enabling_integrations": False}  # Otherwise Sentry imports every installed framework.
sentry_sdk.init("http://key@127.0.0.1:9/1", before_send=lambda event, _: events.append(event), **options)
app = App("invoices")
app.on_failure(lambda error, run: sentry_sdk.capture_exception(error))

def look_up_the_rate(country):
    return {"AT": 20}[country]

@app.task(retry=Retry(attempts=1))
def on_a_thread(country: str) -> int:
    countries = []
    (helper := threading.Thread(target=countries.append, args=(country,))).start()
    helper.join()
    return look_up_the_rate(countries[0])

@app.task(retry=Retry(attempts=1), process=True)
def in_a_worker(country: str) -> int:
    return look_up_the_rate(country)

if __name__ == "__main__":
    with Cluster(app, nodes=1, engine="sqlite:///engine.db", lease_s=60).sync:
        for task in (on_a_thread, in_a_worker):
            try:
                task.options(id="1").sync.run("XX")
            except CoterieError:
                pass
    print(json.dumps([json.dumps(event["exception"], default=str) for event in events]))
"""


@pytest.mark.ci
def test_sentry_and_the_command_line_show_where_a_task_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("invoices.py").write_text(PROGRAM)
    events = json.loads(subprocess.check_output([sys.executable, "invoices.py"], timeout=120))
    assert [("KeyError" in each, "look_up_the_rate" in each) for each in events] == [(True, True)] * 2
    Path("invoices.py").write_text(PROGRAM.replace("sentry_sdk.init", "#"))  # It would patch this process.
    shown = coterie("runs", "show", "invoices.py", "in_a_worker/1", "--engine", "sqlite:///engine.db")
    assert "in look_up_the_rate\n" in shown.stdout
