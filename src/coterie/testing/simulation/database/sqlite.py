"""Records a simulation's SQLite statements for failure reports, and injects faults at their commits."""

from collections.abc import Generator, Mapping
from contextlib import contextmanager

from ..loop.threads import running_thread
from ..program.stage import Stage

_KILLED_BEFORE = "is killed before its commit"
_KILLED_AFTER = "is killed after its commit"
_PAUSED = "is paused after its commit"


def attach(stage: Stage, template: Mapping[str, bytes]) -> None:
    """Initialize the simulated SQLite files from `template`, and hook their statements and commits."""
    files = stage.world.sqlite
    injector = stage.injector

    @contextmanager
    def around_commit(host: str, tables: str, is_done: bool) -> Generator[None]:
        # Only a thread can be stopped at once. Code on the loop gets as far as its next wait.
        thread = running_thread()
        actions = [_KILLED_AFTER, _PAUSED]
        if thread and not is_done:
            actions.append(_KILLED_BEFORE)
        fault = injector.draw(host, f"SQL on {tables}", actions) if injector.can_kill(host) else None
        if fault is None:
            yield
            return
        if fault.action != _KILLED_BEFORE:
            yield
        if fault.action == _PAUSED:
            injector.pause(host, fault)
        else:
            injector.kill(host, fault)
        if thread is not None:
            thread.wait(0)
        if fault.action == _KILLED_BEFORE:  # The faults were over.
            yield

    files.template = template
    files.on_statement = stage.writes.add
    files.around_commit = around_commit
