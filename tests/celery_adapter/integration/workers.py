"""Starts Celery's real workers for celery_shop.py. The test's own process is their client."""

import importlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from coterie._core.ports.context import current
from coterie._core.runs.client import Runs
from coterie._core.storage.reading import read_all

HERE = Path(__file__).parent
CELERY = (sys.executable, "-m", "celery", "-A", "celery_shop:celery")
PATIENCE_S = 120
WAIT = {"timeout": PATIENCE_S, "interval": 0.02}
UNFINISHED = ("scheduled", "queued", "retrying", "running")


def until(condition: Callable[[], Any]) -> Any:
    end = time.monotonic() + PATIENCE_S
    while not (found := condition()):
        assert time.monotonic() < end
        time.sleep(0.05)
    return found


@contextmanager
def imported_shop(folder: Path) -> Iterator[Any]:
    """Import celery_shop.py, with its engine and its files in `folder`."""
    (folder / "results").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHOP_FOLDER", str(folder))
        patch.setenv("PYTHONPATH", str(HERE), prepend=os.pathsep)
        patch.syspath_prepend(HERE)
        shop = importlib.import_module("celery_shop")
        shop.metadata.create_all(shop.engine)
        try:
            yield shop
        finally:
            shop.app._presence.disconnect()
            del sys.modules["celery_shop"]


@contextmanager
def running(*command: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program, and kill it with all its children at the end."""
    with subprocess.Popen(command, env=os.environ | variables) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                main = psutil.Process(process.pid)
                kill(main, *main.children(recursive=True))


def kill(*processes: psutil.Process) -> None:
    """Kill processes so that none of them sees another die."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


def has_exited(process: psutil.Process) -> bool:
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


class Worker:
    """The processes of a worker that is ready."""

    def __init__(self, shop: Any, name: str, process: subprocess.Popen[bytes]) -> None:
        self.name = name
        self.process = process
        self.main = psutil.Process(process.pid)
        (self.node,) = [each for each in self.main.children() if str(each.pid) in shop.lines("nodes")]
        self._control = shop.celery.control

    def command(self, name: str, **arguments: object) -> Any:
        """Send a remote control command, and return the reply."""
        (reply,) = self._control.broadcast(name, arguments, [self.name], reply=True, timeout=PATIENCE_S)
        return reply[self.name]


@contextmanager
def started_worker(shop: Any, *options: str, **variables: str) -> Iterator[Worker]:
    name = f"celery@worker-{len(shop.lines('ready'))}"
    command = [*CELERY, "--quiet", "worker", f"--hostname={name}", "--concurrency=2", *options]
    with running(*command, **variables) as process, ExitStack() as stack:
        until(lambda: name in shop.lines("ready") or process.poll() is not None)
        worker = Worker(shop, name, process)
        stack.callback(kill, worker.node)
        yield worker


def runs_of(shop: Any, task: str, *statuses: str) -> list[Any]:
    return list(shop.worker._broker.task(task).sync.find(*statuses))


def run_of(shop: Any, task: str, result: Any) -> Any:
    """Return the handle of the only run that belongs to Celery's `result`."""
    (run_id,) = until(lambda: {run.id for run in runs_of(shop, task) if run.id.startswith(result.id)})
    return shop.worker._broker.task(task).sync.handle(run_id)


def final_statuses(shop: Any, task: str) -> list[str]:
    """Wait until all runs of a task have ended, and return their sorted statuses."""
    until(lambda: all(run.ended for run in runs_of(shop, task)))
    return sorted(run.status for run in runs_of(shop, task))


def stored_keys(shop: Any, part: str) -> list[str]:
    """Return the keys in the engine that contain `part`."""

    async def read() -> list[str]:
        entries = await read_all(current().bindings[Runs].store, "celery-shop/")
        return [entry.key for entry in entries if part in entry.key]

    return list(shop.app.sync(read)())
