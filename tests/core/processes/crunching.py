"""Tasks that run in worker processes."""

import ctypes
import logging
import os
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from coterie import App, Retry, step_key
from coterie._core.telemetry.log_output import LogFormatter

app = App("crunching")
stock = app.map("stock", int)
ONCE = Retry(attempts=1)


@app.error
@dataclass
class TooBigError(Exception):
    size: int


@app.task(process=True, retry=ONCE)
def pid() -> int:
    return os.getpid()


@app.task(process=True, retry=ONCE)
def key() -> str:
    return step_key()


@app.task(process=True, retry=ONCE, memory_mb=300)
def misbehave(how: str) -> bytes:
    match how:
        case "segfault":
            ctypes.string_at(0)
        case "orphan":
            if not os.fork():
                time.sleep(100)
            os._exit(5)
        case "exit":
            sys.exit(3)
        case "_exit":
            os._exit(4)
        case "memory":
            return bytes(bytearray(400 << 20)[:1])
        case "declared":
            raise TooBigError(7)
        case "handle":
            stock.sync.get("tea")
        case "large":
            return bytes(17 << 20)
        case "type":
            return 1
    return how.encode()


LEAKED: list[bytes] = []


def leak(size_mb: int) -> int:
    LEAKED.append(bytes(size_mb << 20))
    return os.getpid()


leak_freely = app.task(name="leak_freely", process=True, retry=ONCE)(leak)
leak_within_limit = app.task(name="leak_within_limit", process=True, retry=ONCE, memory_mb=400)(leak)


def linger(file: str) -> None:
    """Ignore SIGTERM, start a child, and write both ids to a file."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    child = subprocess.Popen(["sleep", "100"])
    Path(f"{file}.new").write_text(f"{os.getpid()} {child.pid}")
    Path(f"{file}.new").rename(file)
    time.sleep(100)


forever = app.task(name="forever", process=True, retry=ONCE)(linger)
limited = app.task(name="limited", process=True, retry=ONCE, timeout_s=2)(linger)


@app.task(process=True)
def square(number: int) -> int:
    return number * number


@app.task(process=True)
def filler(size: int) -> bytes:
    return bytes(size)


def noted(file: str) -> None:
    """Add the key of this call to a file."""
    with Path(file).open("a") as keys:
        print(step_key(), file=keys)
    if file.endswith("hang"):
        time.sleep(100)
    if file.endswith("crash"):
        os._exit(1)


note_once = app.task(name="note_once", process=True, retry=ONCE, timeout_s=5)(noted)
note_twice = app.task(name="note_twice", process=True, retry=Retry(attempts=2, base_s=0.01))(noted)


@app.task(process=True, retry=ONCE)
def log_an_error(token: str) -> str:
    """Return the line that is logged for an error which quotes the argument."""
    try:
        raise OSError(f"cannot use {token}")
    except OSError:
        record = logging.getLogger("own").makeRecord("own", logging.ERROR, "", 0, "oops", (), sys.exc_info())
        return LogFormatter().format(record)


@app.task(process=True, retry=Retry(attempts=2, never=(KeyError,)))
def fail(file: str) -> None:
    """Add a line to a file, and raise the error that its name says."""
    with Path(file).open("a") as calls:
        print("called", file=calls)
    errors = {"declared": TooBigError(7), "never": KeyError(), "retried": ValueError()}
    if Path(file).name in errors:
        raise errors[Path(file).name]
