"""`Retry` selects errors and can last for days, and an option without effect is reported."""

import asyncio
import os
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from virtual import deploy, simulate, until, virtual

from coterie import App, Retry, SchedulePolicy, step
from coterie.errors import (
    CoterieError,
    FinalError,
    InvalidArgument,
    InvalidConfiguration,
    Overloaded,
    RemoteError,
    Unavailable,
)
from coterie.events import Topic
from coterie.services import Policy, idempotent
from coterie.services.resilience import QueueConfig, RetryBudgetConfig
from coterie.testing import Cluster

DAY_S = 86400.0
SELECTING = Retry(attempts=3, base_s=0.001, only=(ConnectionError,), never=(BrokenPipeError,))
ATTEMPTS = {"listed": 3, "other": 1, "excluded": 1, "group": 3, "mixed group": 1, "outage": 5, "timeout": 3}


async def fail(case: str, attempts: Counter[str]) -> None:
    attempts[case] += 1
    if case == "timeout":
        await asyncio.sleep(60)
    if case == "outage" and attempts[case] == 5:
        raise ValueError
    raise {
        "listed": ConnectionResetError(),
        "other": ValueError(),
        "excluded": BrokenPipeError(),
        "group": ExceptionGroup("", [Unavailable(), ExceptionGroup("", [ConnectionError()])]),
        "mixed group": ExceptionGroup("", [ConnectionError(), BrokenPipeError()]),
        "outage": Unavailable(),
    }[case]


@pytest.mark.parametrize("place", ["task", "step", "map", "handler"])
@virtual
async def test_only_selected_errors_outages_and_timeouts_are_retried(place: str) -> None:
    app = App("selecting")
    attempts = Counter[str]()

    async def work(case: str) -> None:
        await fail(case, attempts)

    task = app.task(retry=SELECTING, timeout_s=1)(work)

    @app.workflow
    async def flow(case: str) -> None:
        await step(work, case, key=case, retry=SELECTING, timeout_s=1)

    if place == "handler":
        cases = Topic(app, "cases", str, partitions=1)
        cases.subscribe(group="work", retry=SELECTING, timeout_s=1)(work)

    async with Cluster(app, nodes=1) as cluster:
        if place == "map":
            await task.map(list(ATTEMPTS))
        elif place == "handler":
            await cases.publish_many(list(ATTEMPTS))
        else:
            for case in ATTEMPTS:
                await (task if place == "task" else flow).start(case)
        await cluster.run_until_idle()
    assert attempts == ATTEMPTS


processes = App("selecting-processes")


@processes.task(process=True, retry=SELECTING)
def fail_in_a_process(case: str, log: Path) -> None:
    class UnknownToTheNode(ConnectionError):
        pass

    with log.open("a") as file:
        file.write("x")
    if case == "crash":
        os._exit(1)
    raise {
        "unknown class": UnknownToTheNode(),
        "excluded": BrokenPipeError(),
        "group": ExceptionGroup("", [ConnectionError()]),
        "other": ValueError(),
    }[case]


@pytest.mark.nightly
async def test_the_errors_of_a_worker_process_are_selected_and_its_crash_is_retried(tmp_path: Path) -> None:
    expected = {"unknown class": 3, "excluded": 1, "group": 3, "other": 1, "crash": 3}
    async with Cluster(processes, nodes=1, lease_s=30, processes=1):
        for case in expected:
            with pytest.raises(RemoteError):
                await fail_in_a_process(case, tmp_path / case)
    assert {case: len((tmp_path / case).read_text()) for case in expected} == expected


@pytest.mark.nightly
def test_a_task_retries_for_more_than_a_week_across_a_restart() -> None:
    app = App("patient")
    times = list[float]()

    @app.task(retry=Retry(attempts=13, base_s=DAY_S))
    async def deliver() -> None:
        times.append(asyncio.get_running_loop().time())
        raise ConnectionError

    async def scenario() -> None:
        async with Cluster(app, nodes=1, lease_s=3600) as cluster:
            run = await deliver.start()
            await asyncio.sleep(3 * DAY_S)
            await deploy(cluster, app)
            await until(lambda: len(times) == 13, within_s=13 * DAY_S, every_s=DAY_S)
            with cluster.on(cluster.nodes[0]), pytest.raises(RemoteError):
                await run.result()

    simulate(scenario)
    assert len(times) == 13
    assert times[-1] - times[0] > 8 * DAY_S
    assert all(DAY_S / 2 <= later - earlier <= DAY_S + 60 for earlier, later in pairwise(times))


@pytest.mark.nightly
@virtual
async def test_a_task_gets_a_thousand_attempts() -> None:
    app = App("persistent")
    attempts = Counter[str]()

    @app.task(retry=Retry(attempts=1000, base_s=0, longest_s=0))
    async def deliver() -> None:
        await fail("other", attempts)

    async with Cluster(app, nodes=1):
        with pytest.raises(RemoteError):
            await deliver()
    assert attempts["other"] == 1000


async def nothing(value: int = 0) -> None:
    pass


async def handle(event: int) -> None:
    pass


def subscribe(variant: str = "subscribe", **options: Any) -> None:
    getattr(Topic(App("options"), "numbers", int), variant)(group="sum", **options)(handle)


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: Retry(only=OSError), r"write only=\(OSError,\)"),
        (lambda: Retry(never=(OSError(),)), "never must be a tuple of exception classes"),
        (lambda: Retry(only=(int,)), "only must be a tuple of exception classes"),
        (lambda: Retry(only=(BrokenPipeError,), never=(OSError,)), "BrokenPipeError in only= has no effect"),
        (lambda: Retry(attempts=1, only=(OSError,)), "only= of Retry has no effect with attempts=1"),
        (lambda: Retry(attempts=1, never=(OSError,)), "never= of Retry has no effect with attempts=1"),
        (lambda: Retry(only=(FinalError,)), "FinalError in only= has no effect"),
        (lambda: Retry(never=(Overloaded,)), "always retried"),
        (lambda: Retry(attempts=1001), "between 1 and 1000"),
        (lambda: Retry(longest_s=DAY_S + 1), "86,400 seconds"),
        (lambda: Policy(retry=Retry(only=(OSError,))), "only= of Retry has no effect on a call"),
        (lambda: Policy(retry=Retry(never=(OSError,))), "never= of Retry has no effect on a call"),
        (lambda: Policy(retry=Retry(base_s=3601)), "at most an hour"),
        (lambda: subscribe(retry=Retry(longest_s=3601)), "at most an hour"),
        (lambda: subscribe(retry=Retry(never=(OSError,)), dead_letter=False), "retries forever"),
    ],
)
def test_an_invalid_option_is_refused(declare: Callable[[], object], message: str) -> None:
    with pytest.raises(InvalidConfiguration, match=message):
        declare()


@virtual
async def test_a_step_and_a_batch_refuse_a_backoff_above_an_hour() -> None:
    app = App("impatient")
    task = app.task(retry=Retry(longest_s=3601))(nothing)

    @app.workflow
    async def flow() -> None:
        await step(nothing, retry=Retry(longest_s=3601))

    async with Cluster(app, nodes=1):
        await task()
        with pytest.raises(InvalidConfiguration, match="at most an hour"):
            await task.map([1])
        with pytest.raises(CoterieError, match="at most an hour"):
            await flow()


@virtual
async def test_a_declared_error_cannot_be_selected() -> None:
    app = App("declaring")

    @app.error
    class SoldOutError(Exception):
        pass

    retry = Retry(only=(SoldOutError,))
    refusal = "SoldOutError in only= has no effect"

    @app.workflow
    async def flow() -> None:
        await step(nothing, retry=retry)

    with pytest.raises(InvalidConfiguration, match=refusal):
        app.task(retry=retry)(nothing)
    async with Cluster(app, nodes=1):
        with pytest.raises(CoterieError, match=refusal):
            await flow()
    with pytest.raises(InvalidConfiguration, match=refusal):
        Topic(app, "numbers", int).subscribe(group="sum", retry=retry)(handle)


def schedule_a_task(**options: Any) -> None:
    app = App("options")
    app.every(60, policy=SchedulePolicy(**options))(app.task(name="tick")(no_arguments))


async def no_arguments() -> None:
    pass


@pytest.mark.parametrize(
    ("declare", "option"),
    [
        (lambda: App("options").task(retry=Retry(also=(OSError,)))(nothing), "also= of Retry"),
        (lambda: subscribe(retry=Retry(also=(OSError,))), "also= of Retry"),
        (lambda: subscribe(retry=Retry(attempts=3), dead_letter=False), "attempts= of Retry"),
        (lambda: subscribe(most=5), "most="),
        (lambda: subscribe(within_s=1), "within_s="),
        (lambda: subscribe("subscribe_many", concurrency=5), "concurrency="),
        (lambda: Policy(queue=QueueConfig(length=1)), "queue="),
        (lambda: Policy(retry=None, retry_budget=RetryBudgetConfig(ratio=1)), "retry_budget="),
        (lambda: Policy(timeout_s=1, attempt_timeout_s=77), "attempt_timeout_s=77"),
        (lambda: idempotent(by_nature=True, repeatable=True)(lambda: None), "repeatable="),
        (lambda: schedule_a_task(tries=2), "tries= of SchedulePolicy"),
        (lambda: schedule_a_task(repeatable=True), "repeatable= of SchedulePolicy"),
        (lambda: schedule_a_task(crashed="leave"), "crashed= of SchedulePolicy"),
    ],
)
def test_an_option_without_effect_is_refused(declare: Callable[[], object], option: str) -> None:
    with pytest.raises(InvalidConfiguration, match=f"{option} has no effect"):
        declare()


@virtual
async def test_a_step_and_a_stored_schedule_refuse_such_options_too() -> None:
    app = App("refusing")

    @app.workflow
    async def flow() -> None:
        await step(nothing, retry=Retry(also=(OSError,)))

    schedules = app.schedules(flow)
    async with Cluster(app, nodes=1):
        with pytest.raises(CoterieError, match="also= of Retry has no effect"):
            await flow()
        with pytest.raises(InvalidArgument, match="tz= has no effect"):
            await schedules.add("a", every_s=3600, tz="Europe/Berlin")
        with pytest.raises(InvalidConfiguration, match="tries= of SchedulePolicy has no effect"):
            await schedules.add("a", every_s=3600, policy=SchedulePolicy(tries=2))
