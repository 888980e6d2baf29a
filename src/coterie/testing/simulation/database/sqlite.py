"""Lets the SQLite files of a universe explain its failures, and aims faults at their commits."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import contextmanager

from ..loop.threads import running_thread
from ..program.stage import Stage

__all__ = ["attach"]

_KILLED_BEFORE = "is killed before its commit"
_KILLED_AFTER = "is killed after its commit"
_PAUSED = "is paused after its commit"


def attach(stage: Stage, template: Mapping[str, bytes]) -> None:
    """Let the files begin as `template`, and report to `stage`."""
    files, aim = stage.world.sqlite, stage.aim

    @contextmanager
    def around_commit(host: str, tables: str, is_done: bool) -> Generator[None, None, None]:
        # Only a thread can be stopped at once. Code on the loop gets as far as its next wait.
        thread = running_thread()
        actions = (_KILLED_AFTER, _PAUSED, *((_KILLED_BEFORE,) if thread and not is_done else ()))
        hit = aim.draw(host, f"SQL on {tables}", actions) if aim.can_kill(host) else None
        if hit is None:
            yield
            return
        if hit.action != _KILLED_BEFORE:
            yield
        (aim.pause if hit.action == _PAUSED else aim.kill)(host, hit)
        if thread is not None:
            thread.wait(0)
        if hit.action == _KILLED_BEFORE:  # The faults were over.
            yield

    files.template, files.on_statement, files.around_commit = template, stage.writes.add, around_commit
