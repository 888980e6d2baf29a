"""Runs the programs of `_cell_programs.py` on one server, and watches them from the side."""

import itertools
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

import psycopg
from sqlalchemy.orm import Session

from coterie import Workflow
from coterie.types import Starter

from .._harness import worker
from ._cell_programs import Shop

PROGRAMS = "work._cell_programs"
_COUNT = "SELECT count(*) FROM coterie.runs WHERE task = %s AND status = %s"
_numbers = itertools.count()


class Process(NamedTuple):
    """A running program, and the line by which it said that it is ready."""

    popen: subprocess.Popen[str]
    ready: str


class Cell:
    """An app on the server at `url`, whose processes run until `stack` is closed. `sql` has no delay."""

    def __init__(self, url: str, sql: psycopg.Connection, stack: ExitStack, name: str | None = None) -> None:
        self.name = name or f"shop-{next(_numbers)}"
        self.url = url
        self.sql = sql
        self.shop = Shop(self.name, url)
        self._stack = stack
        self._nodes: list[Process] = []
        stack.callback(self.shop.engine.dispose)
        self.shop.metadata.create_all(self.shop.engine)

    def spawn(self, count: int, *arguments: str, previous: bool = False) -> list[Process]:
        """Start processes at once, and wait until all are ready."""
        programs = [
            worker(PROGRAMS, self.name, self.url, *arguments, previous=previous) for _ in range(count)
        ]
        with ThreadPoolExecutor(8) as threads:
            return [Process(*each) for each in threads.map(self._stack.enter_context, programs)]

    def grow(self, nodes: int, *options: str, http: str = "off", previous: bool = False) -> list[Process]:
        """Start nodes until there are that many, and return all."""
        missing = nodes - len(self._nodes)
        self._nodes += self.spawn(
            missing, "run", "--until-eof", "--log-level=error", "--http", http, *options, previous=previous
        )
        return self._nodes

    def stop_nodes(self) -> None:
        """Let the nodes leave in an orderly way."""
        while self._nodes:
            node = self._nodes.pop().popen
            node.terminate()
            node.wait(60)

    def start(self, run: Workflow[[], None] | Starter[[], None], count: int = 1) -> None:
        """Start runs in one transaction."""
        with Session(self.shop.engine) as session, session.begin():
            self.shop.db.start_many(session, run, [()] * count)

    def number(self, query: str, *parameters: object) -> float:
        """Return the only value of a query."""
        [(value,)] = self.sql.execute(query.encode(), parameters or None)
        return float(value or 0)

    def count(self, task: str, status: str) -> int:
        """Count the runs of a task that have a status."""
        return int(self.number(_COUNT, task, status))

    def wait_for(self, task: str, status: str, count: int, timeout_s: float = 60) -> None:
        """Wait until exactly so many runs have the status, or raise `TimeoutError`."""
        end = time.monotonic() + timeout_s
        while self.count(task, status) != count:
            if time.monotonic() > end:
                raise TimeoutError(f"expected {count} runs of {task} to be {status} within {timeout_s:g} s")
            time.sleep(0.05)
