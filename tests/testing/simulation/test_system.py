"""Signals, threads' work, refusals and hangs: what a program asks of the system stays within its universe."""

import asyncio
import concurrent.futures
import gc
import importlib
import os
import platform
import signal
import socket
import subprocess
import sys
import time
import weakref
from datetime import date, datetime
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from coterie import App
from coterie.testing.simulation import (
    Refused,
    Target,
    UniverseRequest,
    UniverseSettings,
    Verdict,
    World,
    run,
    run_pinned,
)

pytestmark = pytest.mark.ci

FILE = str(Path(__file__).resolve())


def on_host(program: Any) -> None:
    async def main(world: World) -> None:
        await world.start("a", program)
        await world.wait("a")

    run(main)


def test_a_program_signals_itself_and_gets_its_handlers_back() -> None:
    heard: list[Any] = []

    def first(number: int, frame: object) -> None:
        heard.append(number)

    async def program() -> None:
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        assert signal.signal(signal.SIGUSR1, first) is signal.SIG_DFL
        os.kill(os.getpid(), signal.SIGUSR1)
        assert heard == [signal.SIGUSR1]
        signal.raise_signal(signal.SIGUSR1)
        assert signal.signal(signal.SIGUSR1, signal.SIG_IGN) is first
        os.kill(os.getpid(), signal.SIGUSR1)
        os.kill(os.getpid(), 0)
        with pytest.raises(ProcessLookupError):
            os.kill(99, signal.SIGTERM)
        signal.signal(signal.SIGALRM, first)
        signal.alarm(5)
        await asyncio.sleep(2)
        assert signal.alarm(5) == 3
        await asyncio.sleep(6)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, heard.append, "loop")
        os.kill(0, signal.SIGTERM)
        await asyncio.sleep(0)
        assert asyncio.get_running_loop().remove_signal_handler(signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGTERM)
        heard.append("never")

    on_host(program)
    assert heard == [signal.SIGUSR1, signal.SIGUSR1, signal.SIGALRM, "loop"]


def test_a_program_that_exits_at_once_runs_nothing_more() -> None:
    seen: list[str] = []

    async def waits() -> None:
        try:
            await asyncio.sleep(10)
        finally:
            seen.append("never")

    async def program() -> None:
        task = asyncio.create_task(waits())
        await asyncio.sleep(1)
        seen.append("before")
        os._exit(0)
        await task

    on_host(program)
    assert seen == ["before"]


def test_code_in_a_simulated_thread_may_sleep_while_other_tasks_run() -> None:
    async def program() -> None:
        loop = asyncio.get_running_loop()

        def work() -> float:
            before = time.monotonic()
            time.sleep(3)
            return time.monotonic() - before

        began = loop.time()
        ticks = asyncio.create_task(asyncio.sleep(1, "tick"))
        job = asyncio.create_task(asyncio.to_thread(work))
        assert await ticks == "tick"
        assert not job.done()
        assert await job == pytest.approx(3)
        assert loop.time() - began == pytest.approx(3, abs=0.01)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            assert list(pool.map(abs, [-1, 2])) == [1, 2]

    on_host(program)


def test_a_blocking_handle_does_not_connect_to_the_configured_engine() -> None:
    stock = App("shop").map("stock", int)

    async def program() -> None:
        with pytest.raises(Refused):
            await asyncio.to_thread(lambda: stock.sync.get("tea"))

    with pytest.raises(Refused, match=r"\.sync cannot be simulated, at .*test_system.py"):
        on_host(program)


def test_worker_threads_of_anyio_take_turns() -> None:
    import anyio

    async def program() -> None:
        def work(number: int) -> int:
            time.sleep(1)
            return 1 // number

        assert await anyio.to_thread.run_sync(work, 1) == 1
        with pytest.raises(ZeroDivisionError):
            await anyio.to_thread.run_sync(work, 0)
        began = time.monotonic()
        async with anyio.create_task_group() as group:
            for _ in range(5):
                group.start_soon(anyio.to_thread.run_sync, work, 1)
        assert time.monotonic() - began == pytest.approx(1, abs=0.01)

    on_host(program)


def test_each_host_has_its_own_threads_of_anyio() -> None:
    import anyio

    names: list[str] = []

    async def program(after_s: float) -> None:
        await asyncio.sleep(after_s)
        names.append(await anyio.to_thread.run_sync(socket.gethostname))
        await asyncio.sleep(5)  # Its thread is idle meanwhile.

    async def main(world: World) -> None:
        await world.start("a", program, 0)
        await world.start("b", program, 1)
        await asyncio.sleep(10)

    run(main)
    assert names == ["a", "b"]


def test_today_is_the_date_of_the_host() -> None:
    async def main(_world: World) -> None:
        await asyncio.sleep(3 * 86400)
        assert date.today() == datetime.today().date() == date.fromtimestamp(time.time())  # noqa: DTZ002, DTZ011, DTZ012

    run(main)


def test_machine_information_is_that_of_the_simulated_host() -> None:
    async def program() -> None:
        assert os.uname().nodename == platform.node() == "a"
        assert os.cpu_count() == len(os.sched_getaffinity(0)) == 4

    on_host(program)


def test_a_refusal_is_reported_although_the_program_caught_it() -> None:
    async def program() -> None:
        with pytest.raises(Refused):
            subprocess.run([sys.executable], check=True)

    with pytest.raises(Refused, match=r"a subprocess cannot be simulated, at .*test_system.py"):
        on_host(program)


@pytest.mark.parametrize(
    ("file", "name"),
    [("/app/late.py", "rebound"), *(("/lib/site-packages/late.py", name) for name in ("new", "filled_in"))],
)
def test_a_function_that_is_imported_between_universes_is_simulated(
    file: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = ModuleType("late")
    vars(module).update(__file__=file, rebound=float, filled_in=None)
    monkeypatch.setitem(sys.modules, "late", module)
    on_host(lambda: asyncio.sleep(0))
    setattr(module, name, time.monotonic)

    async def program() -> None:
        began = getattr(module, name)()
        await asyncio.sleep(3600)
        assert getattr(module, name)() - began == pytest.approx(3600, abs=1)

    for _ in range(2):
        on_host(program)


@pytest.mark.parametrize("imported_before", [False, True])
def test_a_lookup_by_c_ares_is_refused_with_a_workaround(
    imported_before: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Like the real one once it has been used, this library starts no thread that Python could see.
    (tmp_path / "pycares.py").write_text("class Channel:\n    def __init__(self): ...\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "pycares", raising=False)
    if imported_before:
        importlib.import_module("pycares")

    async def program() -> None:
        with pytest.raises(Refused):
            importlib.import_module("pycares").Channel()

    with pytest.raises(Refused, match=r"loop\.getaddrinfo"):
        on_host(program)
    sys.modules.pop("pycares").Channel()


class Plain:
    """Its objects are hashed by their address."""


@pytest.mark.nightly
def test_garbage_from_before_a_universe_is_not_finalized_on_a_host() -> None:
    pids: list[int] = []
    held: list[Any] = [Plain()]
    held[0].itself = held[0]
    weakref.finalize(held[0], lambda: pids.append(os.getpid()))

    async def program() -> None:
        held.clear()
        gc.collect()

    on_host(program)
    gc.collect()
    assert pids == [os.getpid()]


async def sets(world: World) -> list[int]:
    loop = asyncio.get_running_loop()
    things = {number: (Plain(), loop.create_future(), lambda: None) for number in range(20)}
    return [
        number
        for kind in range(3)
        for thing in {each[kind] for each in things.values()}
        for number, each in things.items()
        if each[kind] is thing
    ]


@pytest.mark.nightly
def test_sets_of_any_objects_have_one_order_everywhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = []
    for name in ("a", "a-folder-with-a-long-name" * 8):
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        monkeypatch.setenv("SOME_VARIABLE", name * 20)
        result = run_pinned(Target(f"{FILE}:sets"), UniverseRequest(seed=1))
        assert result.verdict is Verdict.OK, result.detail
        orders.append(result.value)
    assert orders[0] == orders[1]


async def spins(world: World) -> None:
    async def waits() -> None:
        await asyncio.Event().wait()

    async def computes_for_ever() -> None:
        await asyncio.sleep(30)
        while True:
            pass

    await world.start("idle", waits)
    await world.start("busy", computes_for_ever)
    await world.wait("busy")


@pytest.mark.nightly
def test_a_universe_that_hangs_says_where_each_task_is() -> None:
    result = run_pinned(Target(f"{FILE}:spins"), UniverseRequest(seed=1), UniverseSettings(timeout_s=0.5))
    assert (result.verdict, result.promise) == (Verdict.CRASHED, "hung")
    assert "computes_for_ever" in result.message
    assert "on busy" in result.message
    assert "in waits" in result.detail
    assert result.time_s >= 30
