"""Tasks that run in a node's worker processes."""

import os
import time
from pathlib import Path
from typing import Any

from coterie import App, Retry, step_key
from coterie.integrations.aws import invoke

app = App("worker-tasks")
stock = app.map("stock", int)
ONCE = Retry(attempts=1)


@app.error
class Refused(Exception): ...


@app.task(process=True, retry=ONCE, memory_mb=4000)
def behave(how: str) -> str:
    match how:
        case "declared":
            raise Refused("no")
        case "raise":
            raise KeyError("k")
        case "handle":
            stock.sync.get("tea")
        case "crash":
            os._exit(3)
        case "pid":
            return str(os.getpid())
        case "key":
            return step_key()
    return how


@app.task(process=True)
def square(number: int) -> int:
    return number * number


@app.task(process=True, retry=ONCE)
def linger(file: str) -> None:
    """Write its process id to a file, and run until the file is deleted."""
    Path(f"{file}.new").write_text(str(os.getpid()))
    Path(f"{file}.new").rename(file)
    while Path(file).exists():
        time.sleep(0.05)


@app.task(process=True, retry=ONCE)
def order(event: dict[str, Any]) -> Any:
    return invoke("lambda_orders.handler", event)
