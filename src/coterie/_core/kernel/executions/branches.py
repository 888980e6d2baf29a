"""Branches: the tasks of an execution, such as those of an `asyncio.gather`.

A branch is named by where it was created: `.1.0` is the first task of the second task of the code itself.
That name is the same in each attempt, whichever task is quicker. A replay uses it to tell equal records
apart, and to see whether any branch can still ask for a record.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any
from weakref import ref

from ...ports.context import CURRENT

__all__ = ["TaskBranch", "TaskBranches", "follow_branches"]


_FRAMES = 8
"""How many frames up the stack to look for the `TaskGroup` that creates a task."""


class TaskBranch:
    """One task of an execution."""

    __slots__ = ("children", "created", "groups", "in_step", "name", "parent", "task")

    def __init__(self, name: str, parent: TaskBranch | None) -> None:
        self.name: str = name
        self.parent: TaskBranch | None = parent
        self.task: ref[asyncio.Future[Any]] | None = None
        self.groups: tuple[Any, ...] = ()
        """The task groups that it may still be in."""
        self.created: int = 0
        """How many tasks it has created."""
        self.children: int = 0
        """How many of them are still running."""
        self.in_step: bool = False
        """Whether Coterie is working for it. The tasks that it creates meanwhile are not branches."""

    @property
    def joins(self) -> bool:
        """Whether it certainly waits for tasks that it has created, and not for something else."""
        awaited = getattr(self.task and self.task(), "_fut_waiter", None)
        is_join = isinstance(awaited, asyncio.Task) or hasattr(awaited, "_children")  # That is a `gather`.
        return self.children > 0 and (
            is_join or any(vars(each)["_exiting"] and _has_tasks(each) for each in self.groups)
        )


class TaskBranches:
    """The branches of one attempt that are running."""

    def __init__(self) -> None:
        self.root: TaskBranch = TaskBranch("", None)
        self.running: dict[str, TaskBranch] = {"": self.root}
        self._of_task: dict[asyncio.Future[Any] | None, TaskBranch] = {}
        self.on_change: Callable[[], None] = lambda: None
        """Called when one begins or ends."""

    def current(self) -> TaskBranch:
        """Return the branch of the running code."""
        task = asyncio.current_task()
        if self.root.task is None and task is not None:  # No branch can be here before the root.
            self.root.task = ref(task)
        return self._of_task.get(task, self.root)

    def interrupt(self) -> None:
        """Raise `CancelledError` where the root waits, without asking its task to end."""
        if isinstance(task := self.root.task and self.root.task(), asyncio.Task) and task.cancel():
            task.uncancel()

    def add(self, task: asyncio.Future[Any]) -> None:
        """Note that the running code has created `task`."""
        parent = self.current()
        if parent.in_step:  # It is Coterie's own, and so are the tasks that it creates.
            own = self._of_task[task] = TaskBranch(parent.name, None)
            own.in_step = True
            task.add_done_callback(self._of_task.pop)
            return
        branch = self._of_task[task] = TaskBranch(f"{parent.name}.{parent.created}", parent)
        self.running[branch.name], branch.task = branch, ref(task)
        parent.created += 1
        parent.children += 1
        task.add_done_callback(self._remove)
        if (group := _creating_group()) is not None:
            parent.groups = (
                *(each for each in parent.groups if each is not group and _has_tasks(each)),
                group,
            )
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

    def responsible_for(self, name: str) -> TaskBranch | None:
        """Return the branch `name`, or the one that may yet create it. None if it will not come."""
        number = -1
        while name not in self.running:
            name, _, last = name.rpartition(".")
            number = int(last)
        branch = self.running[name]
        return branch if number < 0 or number >= branch.created else None


def _creating_group() -> Any:
    """Return the `TaskGroup` that is creating a task, or None."""
    frame, wanted = inspect.currentframe(), asyncio.TaskGroup.create_task.__code__
    for _ in range(_FRAMES):
        if frame is None:
            break
        if frame.f_code is wanted:
            return frame.f_locals["self"]
        frame = frame.f_back
    return None


def _has_tasks(group: Any) -> bool:
    return bool(vars(group)["_tasks"])


def _take_cancel_back(group: Any, task: asyncio.Future[Any]) -> None:
    """Do what a `TaskGroup` forgets before Python 3.13, if a task fails while the group waits for it.

    The group wakes its parent by cancelling it. If that stood, the failure would look like a request to stop.
    This runs just before the group's own callback.
    """

    def after_the_group() -> None:
        if state["_parent_cancel_requested"] and not state.setdefault("_taken_back", False):
            state["_taken_back"] = True
            state["_parent_task"].uncancel()

    state = vars(group)
    if state["_exiting"] and not state["_parent_cancel_requested"]:
        task.get_loop().call_soon(after_the_group)


class _TaskFactory:
    """Creates tasks as the factory before it did, and tells the execution of their creator."""

    def __init__(self, before: Callable[..., asyncio.Future[Any]] | None) -> None:
        self._create = before or _plain_task

    def __call__(
        self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any], **options: Any
    ) -> asyncio.Future[Any]:
        context = options.get("context")
        here = CURRENT.get(None) if context is None else context.get(CURRENT)
        if here is None or here.execution is None:
            task = self._create(loop, coroutine, **options)
        else:
            task = self._create(loop, _without_exit(coroutine), **options)
            task.add_done_callback(lambda _: coroutine.close())  # It may be cancelled before it has begun.
            here.execution.forked(task)
        # Also within `remember` or a transaction, where a task is not a branch.
        if sys.version_info < (3, 13) and here is not None and (group := _creating_group()) is not None:
            task.add_done_callback(partial(_take_cancel_back, group))
        return task


def _plain_task(
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any], **options: Any
) -> asyncio.Future[Any]:
    return asyncio.Task(coroutine, loop=loop, **options)


async def _without_exit(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Await the coroutine of a task. asyncio would let its `SystemExit` end the node."""
    try:
        return await coroutine
    except SystemExit as error:
        raise RuntimeError(f"a task has raised {error!r}") from error


def follow_branches() -> None:
    """Let executions on the running loop know of their tasks.

    If the program replaces the task factory later, all tasks count as one branch. That is as safe, but
    branches that ask for equal things in another order then diverge.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(before := loop.get_task_factory(), _TaskFactory):
        loop.set_task_factory(_TaskFactory(before))  # type: ignore[arg-type] # it passes on all options
