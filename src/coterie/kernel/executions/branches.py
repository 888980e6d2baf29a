"""Branches: the tasks of an execution, such as those of an `asyncio.gather`.

A branch is named by where it was created: `.1.0` is the first task of the second task of the code itself.
That name is the same in each attempt, whichever task is quicker. A replay uses it to tell equal records
apart, and to see whether any branch can still ask for a record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from ...ports.context import CURRENT

__all__ = ["Branch", "Branches", "follow_branches"]


class Branch:
    """One task of an execution."""

    __slots__ = ("children", "created", "in_step", "name", "parent")

    def __init__(self, name: str, parent: Branch | None) -> None:
        self.name: str = name
        self.parent: Branch | None = parent
        self.created: int = 0
        """How many tasks it has created."""
        self.children: int = 0
        """How many of them are still running."""
        self.in_step: bool = False
        """Whether Coterie is working for it. The tasks that it creates meanwhile are no branches."""


class Branches:
    """The branches of one attempt that are running."""

    def __init__(self) -> None:
        self.root: Branch = Branch("", None)
        self.running: dict[str, Branch] = {"": self.root}
        self._of_task: dict[asyncio.Future[Any] | None, Branch] = {}
        self.on_change: Callable[[], None] = lambda: None
        """Called when one begins or ends."""

    def current(self) -> Branch:
        """Return the branch of the running code."""
        return self._of_task.get(asyncio.current_task(), self.root) if self._of_task else self.root

    def add(self, task: asyncio.Future[Any]) -> None:
        """Note that the running code has created `task`."""
        parent = self.current()
        if parent.in_step:  # It is Coterie's own, and so are the tasks that it creates.
            own = self._of_task[task] = Branch(parent.name, None)
            own.in_step = True
            task.add_done_callback(self._of_task.pop)
            return
        branch = self._of_task[task] = Branch(f"{parent.name}.{parent.created}", parent)
        self.running[branch.name] = branch
        parent.created += 1
        parent.children += 1
        task.add_done_callback(self._remove)
        self.on_change()

    def _remove(self, task: asyncio.Future[Any]) -> None:
        branch = self._of_task.pop(task)
        del self.running[branch.name]
        if branch.parent is not None:
            branch.parent.children -= 1
        self.on_change()

    async def join(self, within_s: float) -> None:
        """Wait for all tasks to end, for up to `within_s`."""
        if tasks := [task for task in self._of_task if task is not None]:
            await asyncio.wait(tasks, timeout=within_s)

    def responsible_for(self, name: str) -> Branch | None:
        """Return the branch `name`, or the one that may yet create it. None if it will not come."""
        number = -1
        while name not in self.running:
            name, _, last = name.rpartition(".")
            number = int(last)
        branch = self.running[name]
        return branch if number < 0 or number >= branch.created else None


class _TaskFactory:
    """Creates tasks as the factory before it did, and tells the execution of their creator."""

    def __init__(self, before: Callable[..., asyncio.Future[Any]] | None) -> None:
        self._before = before

    def __call__(
        self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any], **options: Any
    ) -> asyncio.Future[Any]:
        if self._before is None:
            task: asyncio.Future[Any] = asyncio.Task(coroutine, loop=loop, **options)
        else:
            task = self._before(loop, coroutine, **options)
        context = options.get("context")
        here = CURRENT.get(None) if context is None else context.get(CURRENT)
        if here is not None and here.execution is not None:
            here.execution.forked(task)
        return task


def follow_branches() -> None:
    """Let executions on the running loop know of their tasks.

    If the program replaces the task factory later, all tasks count as one branch. That is as safe, but
    branches that ask for equal things in another order then diverge.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(before := loop.get_task_factory(), _TaskFactory):
        loop.set_task_factory(_TaskFactory(before))  # type: ignore[arg-type] # it passes on all options
