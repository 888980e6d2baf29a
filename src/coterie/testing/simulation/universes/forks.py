"""Runs each simulation in a forked process, for isolation and parallelism, and kills those that hang."""

import contextlib
import gc
import os
import pickle
import selectors
import signal
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, replace
from types import FrameType
from typing import IO

from ...postgres.linux import die_with_parent
from ..errors import SimulationError
from ..host.install import importing, installed
from ..host.patches import outside
from ..host.seal import seal
from ..world import World
from .universe import (
    HUNG,
    Result,
    Scenario,
    UniverseRequest,
    UniverseSettings,
    Verdict,
    result_of_hang,
    run_universe,
)

_OUTPUT_BYTES = 64 * 1024
_HANG_REPORT_S = 3.0
"""How long a hung simulation gets to report its stack before it is killed."""
_REAL_TIME_FACTOR = 5
"""A simulation times out after this many times its CPU time limit has passed on the wall clock.

The margin allows for a busy machine.
"""


@dataclass(slots=True)
class _Child:
    pid: int
    request: UniverseRequest
    pipe: int
    output: IO[bytes]
    timeout_s: float
    began_s: float
    received: bytearray
    has_timed_out: bool = False
    """Whether the child has timed out and was sent SIGXCPU, which makes it report its stack."""

    def left_s(self) -> float:
        """Return the seconds until the child exceeds its CPU or real time limit."""
        # Only Linux tells the processor time of another process: clock_getcpuclockid(3).
        used_s = time.clock_gettime(~self.pid << 3 | 2) if sys.platform == "linux" else 0.0
        real_s = time.monotonic() - self.began_s
        more_s = _HANG_REPORT_S if self.has_timed_out else 0.0
        return min(self.timeout_s + more_s - used_s, _REAL_TIME_FACTOR * self.timeout_s + more_s - real_s)


def run_forked(
    scenario: Scenario, request: UniverseRequest, settings: UniverseSettings | None = None
) -> Result:
    """Run one universe in a forked process."""
    (result,) = explore(scenario, [request], settings)
    return result


def run_sealed[T](function: Callable[[], T]) -> T:
    """Call `function` in a fork that cannot reach real servers, and return its result or raise its error."""
    answer = tempfile.TemporaryFile()  # noqa: SIM115 - the parent reads it when the child has ended
    pid = _fork_process()
    if pid == 0:
        try:
            try:
                with importing():
                    outcome: object = function()
            except Exception as error:  # noqa: BLE001 - the parent raises it
                outcome = error
            _write(pickle.dumps(outcome), answer.fileno())
            os._exit(0)
        finally:
            os._exit(1)
    with answer:
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if status:
            raise SimulationError(f"the process that imports the program {how_it_ended(status)}")
        answer.seek(0)
        found: T = pickle.load(answer)  # noqa: S301 - from our own child
    if isinstance(found, Exception):
        raise found
    return found


def how_it_ended(status: int) -> str:
    """Describe a process's exit, as in "died with status 1". A negative `status` is a signal."""
    if status == -signal.SIGSYS:  # The thread takes no signals, so the seal could not say more.
        return "was stopped: a thread of a C library tried to reach a real server"
    return f"died with status {status}"


def explore(
    scenario: Scenario,
    requests: Iterable[UniverseRequest],
    settings: UniverseSettings | None = None,
    *,
    jobs: int = 1,
    lifeline: int | None = None,
) -> Generator[Result]:
    """Run universes in forked processes, `jobs` at a time; yield their results as they come.

    Closing the iterator kills the running universes. `lifeline` is the descriptor of an idle pipe: when its
    other end is closed, the universes are killed too, and `EOFError` is raised.
    """
    settings = settings or UniverseSettings()
    waiting = iter(requests)
    children: dict[int, _Child] = {}
    # The universes inherit what is installed here.
    with installed(), selectors.DefaultSelector() as selector:
        if lifeline is not None:
            selector.register(lifeline, selectors.EVENT_READ)
        try:
            while True:
                while len(children) < jobs and (request := next(waiting, None)) is not None:
                    child = _fork(scenario, request, settings)
                    children[child.pipe] = child
                    selector.register(child.pipe, selectors.EVENT_READ)
                if not children:
                    return
                yield from _collect(children, selector)
        finally:
            for child in children.values():
                os.kill(child.pid, signal.SIGKILL)
                _reap(child)
                child.output.close()


def _collect(children: dict[int, _Child], selector: selectors.BaseSelector) -> Iterator[Result]:
    """Yield the results of the children that have ended, after a wait for any of them."""
    wait_s = max(0.0, min(child.left_s() for child in children.values()))
    finished: list[_Child] = []
    for key, _ in selector.select(wait_s):
        child = children.get(key.fd)
        if child is None:
            raise EOFError("the parent process has stopped waiting for the results")
        data = os.read(key.fd, 1 << 20)
        if data:
            child.received += data
        else:
            finished.append(child)
    late = [each for each in children.values() if each not in finished and each.left_s() <= 0]
    killed = [each for each in late if each.has_timed_out]
    for child in late:
        os.kill(child.pid, signal.SIGKILL if child.has_timed_out else signal.SIGXCPU)
        child.has_timed_out = True
    for child in finished + killed:
        selector.unregister(child.pipe)
        del children[child.pipe]
        yield _result(child, was_killed=child in killed)


def _fork_process() -> int:
    sys.stdout.flush()
    sys.stderr.flush()
    parent = os.getpid()
    with warnings.catch_warnings():
        # Python warns if there are threads. A universe waits for none, and is killed if it hangs.
        warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)
        pid = os.fork()
    if pid == 0:
        die_with_parent(parent)  # Only the parent ends a child that hangs.
    return pid


def _fork(scenario: Scenario, request: UniverseRequest, settings: UniverseSettings) -> _Child:
    reading, writing = os.pipe()
    output = tempfile.TemporaryFile()  # noqa: SIM115 - the parent reads it when the child has ended
    pid = _fork_process()
    if pid == 0:
        status = 1
        try:
            os.close(reading)
            _redirect(output.fileno())
            seal()
            gc.freeze()
            gc.disable()  # Also after the universe: this process is about to exit.
            _child(scenario, request, settings, writing)
            status = 0
        finally:
            # Not `sys.exit`: nothing of the parent's, such as its exit handlers, is to run here.
            os._exit(status)
    os.close(writing)
    return _Child(pid, request, reading, output, settings.timeout_s, time.monotonic(), bytearray())


def _redirect(descriptor: int) -> None:
    """Send all output to `descriptor`, whatever `sys.stdout` is."""
    for number, name in ((1, "stdout"), (2, "stderr")):
        os.dup2(descriptor, number)
        setattr(sys, name, os.fdopen(number, "w", errors="backslashreplace", closefd=False))


def _child(scenario: Scenario, request: UniverseRequest, settings: UniverseSettings, pipe: int) -> None:
    def follow(world: World) -> None:
        def hung(_number: int, frame: FrameType | None) -> None:
            with outside():
                _send_result(result_of_hang(world, request, frame), pipe)
                os._exit(0)

        signal.signal(signal.SIGXCPU, hung)

    _send_result(run_universe(scenario, request, settings, on_world=follow), pipe)


def _send_result(result: Result, pipe: int) -> None:
    try:
        data = pickle.dumps(result)
    except Exception:  # noqa: BLE001 - whatever the scenario has returned
        data = pickle.dumps(replace(result, value=None))
    _write(data, pipe)


def _write(data: bytes, pipe: int) -> None:
    """Flush the standard streams of a forked child, and write all of `data` to the descriptor `pipe`."""
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
    view = memoryview(data)
    while view:
        view = view[os.write(pipe, view) :]


def _reap(child: _Child) -> int:
    os.close(child.pipe)
    return os.waitstatus_to_exitcode(os.waitpid(child.pid, 0)[1])


def _result(child: _Child, *, was_killed: bool) -> Result:
    status = _reap(child)
    with child.output as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _OUTPUT_BYTES))
        output = file.read().decode(errors="replace")
    if child.received and not was_killed:
        result: Result = pickle.loads(child.received)  # noqa: S301 - from our own child
        return replace(result, output=output)
    hung = child.has_timed_out  # SIGXCPU itself ends a child that has not yet installed its handler.
    message = HUNG if hung else f"the process of the universe {how_it_ended(status)}"
    request = child.request
    return Result(
        seed=request.seed,
        edits=request.edits,
        verdict=Verdict.CRASHED,
        message=message,
        promise="hung" if hung else "died",
        output=output,
    )
