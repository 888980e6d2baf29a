"""How the processes of `features.py` talk to it.

A program's argument is `work` or `call`. It prints a line when it is ready. A caller then reads requests
from standard input, and answers each with a line:

    ["prepare", FEATURE, SIZE]       makes the input, which is not measured
    ["repeat", FEATURE, SECONDS]     performs the operation with that input, and answers with the latencies
"""

import asyncio
import inspect
import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

_finished = os.open(os.environ["FEATURE_FINISHED"], os.O_WRONLY | os.O_APPEND)


@dataclass(frozen=True)
class Case:
    """How one way performs a feature. `prepare` turns the size into the argument of `perform`."""

    prepare: Callable[[int], Any]
    perform: Callable[[Any], Any]


def say(answer: object) -> None:
    """Tell the benchmark."""
    print(json.dumps(answer), file=sys.__stdout__, flush=True)


def finish(jobs: int = 1) -> None:
    """Tell the benchmark that so many jobs have run."""
    os.write(_finished, b"." * jobs)


def _turns(seconds: float, latencies_s: list[float]) -> Iterator[None]:
    """Yield until `seconds` have passed, and note how long each turn has taken."""
    began = time.perf_counter()
    end = began + seconds
    while began < end:
        yield
        now = time.perf_counter()
        latencies_s.append(now - began)
        began = now


def obey(cases: Mapping[str, Case]) -> None:
    """Be a caller whose cases are plain functions."""
    given = None
    say("ready")
    for line in sys.stdin:
        request, feature, number = json.loads(line)
        latencies_s: list[float] = []
        if request == "prepare":
            given = cases[feature].prepare(number)
        else:
            for _ in _turns(number, latencies_s):
                cases[feature].perform(given)
        say(latencies_s)


async def obey_async(cases: Mapping[str, Case]) -> None:
    """Be a caller whose operations are awaited. `prepare` may be a plain function."""
    given: object = None
    say("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        request, feature, number = json.loads(line)
        latencies_s: list[float] = []
        if request == "prepare":
            given = cases[feature].prepare(number)
            if inspect.isawaitable(given):
                given = await given
        else:
            for _ in _turns(number, latencies_s):
                await cases[feature].perform(given)
        say(latencies_s)
