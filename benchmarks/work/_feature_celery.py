"""The Celery project of `features.py`. Its broker is Redis, unless `_feature_broker.py` changes that."""

import os
import sys
from typing import Any

from celery import Celery, signals

from ._feature_models import Report, report
from ._feature_protocol import Case, finish, obey, say
from ._feature_values import Dicts, dicts

celery: Any = Celery("features", broker=os.environ["FEATURE_REDIS"], backend=os.environ["FEATURE_REDIS"])
celery.conf.task_acks_late = True


def _echo(given: object) -> object:
    return given


def _echo_report(given: Report) -> Report:
    return given


def _take(given: Dicts) -> None:
    finish()


echo = celery.task(name="echo")(_echo)
echo_report = celery.task(name="echo_report", pydantic=True)(_echo_report)
take = celery.task(name="take")(_take)


def await_results(count: int) -> None:
    for result in [echo.delay(number) for number in range(count)]:
        result.get()


def pass_models(given: Report) -> None:
    Report.model_validate(echo_report.delay(given.model_dump(mode="json")).get())


CASES = {
    "await results": Case(int, await_results),
    "pass dicts": Case(dicts, lambda given: echo.delay(given).get()),
    "pass pydantic models": Case(report, pass_models),
    "start": Case(dicts, take.delay),
}


def work() -> None:
    """Be a worker."""
    signals.worker_ready.connect(lambda **_: say("ready"), weak=False)
    options = ["--concurrency=2", "--loglevel=error", "--without-mingle", "--without-gossip"]
    celery.worker_main(["--quiet", "worker", *options])


if __name__ == "__main__":
    if sys.argv[1] == "work":
        work()
    else:
        obey(CASES)
