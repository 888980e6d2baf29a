"""Tracks the branches of an execution: the asyncio tasks that its code creates, as with `asyncio.gather`.

A branch is named after where it was created: `.1.0` is the first task created by the second task that the
top-level code created. The name is the same in every attempt, no matter which task runs faster. A replay uses
it to distinguish equal records, and to determine whether any branch can still ask for a record.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any
from weakref import ref

from ..concurrency.patches import wrap_task_factory
from ..ports.context import CURRENT

_FRAMES = 8
"""How many frames up the stack to look for the `TaskGroup` that creates a task."""


class TaskBranch:
    """One asyncio task of an execution."""

    __slots__ = ("children", "created", "groups", "in_step", "name", "parent", "task")

    def __init__(self, name: str, parent: TaskBranch | None) -> None:
        self.name: str = name
        self.parent: TaskBranch | None = parent
        self.task: ref[asyncio.Future[Any]] | None = None
        self.groups: tuple[asyncio.TaskGroup, ...] = ()
        """The task groups that this branch may still be inside."""
        self.created: int = 0
        """How many tasks this branch has created."""
        self.children: int = 0
        """How many of the tasks that this branch created are still running."""
        self.in_step: bool = False
        """Whether the branch is inside a Coterie operation. Tasks created meanwhile are not branches."""

    @property
    def joins(self) -> bool:
        """Whether this branch is certainly waiting for tasks that it created, and not for something else."""
        awaited = getattr(self.task and self.task(), "_fut_waiter", None)
        # The future of a `gather` has `_children`.
        is_join = isinstance(awaited, asyncio.Task) or hasattr(awaited, "_children")
        return self.children > 0 and (
            is_join or any(vars(each)["_exiting"] and _has_tasks(each) for each in self.groups)
        )


class TaskBranches:
    """The running branches of one attempt."""

    def __init__(self) -> None:
        self.root: TaskBranch = TaskBranch("", None)
        self.running: dict[str, TaskBranch] = {"": self.root}
        self._of_task: dict[asyncio.Future[Any] | None, TaskBranch] = {}
        self.on_change: Callable[[], None] = lambda: None
        """Called when a branch starts or finishes."""

    def current(self) -> TaskBranch:
        """Return the branch of the running code."""
        task = asyncio.current_task()
        if self.root.task is None and task is not None:  # The root is always the first branch to get here.
            self.root.task = ref(task)
        return self._of_task.get(task, self.root)

    def interrupt(self) -> None:
        """Raise `CancelledError` where the root branch waits, without marking its task as cancelling."""
        task = self.root.task and self.root.task()
        if isinstance(task, asyncio.Task) and task.cancel():
            task.uncancel()

    def add(self, task: asyncio.Future[Any]) -> None:
        """Record that the running code has created `task`."""
        parent = self.current()
        if parent.in_step:  # The task is internal to Coterie, and so are any tasks that it creates.
            own = self._of_task[task] = TaskBranch(parent.name, None)
            own.in_step = True
            task.add_done_callback(self._of_task.pop)
            return
        branch = self._of_task[task] = TaskBranch(f"{parent.name}.{parent.created}", parent)
        self.running[branch.name] = branch
        branch.task = ref(task)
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
        """Wait up to `within_s` for all tasks to finish."""
        tasks = [task for task in self._of_task if task is not None]
        if tasks:
            await asyncio.wait(tasks, timeout=within_s)

    def responsible_for(self, name: str) -> TaskBranch | None:
        """Return the branch `name`, or the ancestor that may still create it. None if it will never run."""
        number = -1
        while name not in self.running:
            name, _, last = name.rpartition(".")
            number = int(last)
        branch = self.running[name]
        return branch if number < 0 or number >= branch.created else None


def _creating_group() -> asyncio.TaskGroup | None:
    """Return the `TaskGroup` that is creating a task, or None."""
    frame = inspect.currentframe()
    wanted = asyncio.TaskGroup.create_task.__code__
    for _ in range(_FRAMES):
        if frame is None:
            break
        if frame.f_code is wanted:
            group: asyncio.TaskGroup = frame.f_locals["self"]
            return group
        frame = frame.f_back
    return None


def _has_tasks(group: asyncio.TaskGroup) -> bool:
    return bool(vars(group)["_tasks"])


class _TaskFactory:
    """Wraps the loop's previous task factory, and reports each new task to its creator's execution."""

    def __init__(self, before: Callable[..., asyncio.Future[Any]] | None) -> None:
        self._create = before or _plain_task

    def __call__(
        self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, object], **options: Any
    ) -> asyncio.Future[Any]:
        context = options.get("context")
        here = CURRENT.get(None) if context is None else context.get(CURRENT)
        if here is None or here.execution is None:
            task = self._create(loop, coroutine, **options)
        else:
            task = self._create(loop, _without_exit(coroutine), **options)
            task.add_done_callback(lambda _: coroutine.close())  # The task may be cancelled before it starts.
            here.execution.forked(task)
        return task


def _plain_task(
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, object], **options: Any
) -> asyncio.Future[Any]:
    return asyncio.Task(coroutine, loop=loop, **options)


async def _without_exit(coroutine: Coroutine[Any, Any, object]) -> object:
    """Await a task's coroutine, converting `SystemExit`, which asyncio would allow to stop the node."""
    try:
        return await coroutine
    except SystemExit as error:
        raise RuntimeError(f"an asyncio task raised {error!r}") from error


def install_task_factory() -> None:
    """Install a task factory on the running loop, so that executions can track the tasks that they create.

    If the application replaces the task factory later, all tasks count as a single branch. That is just as
    safe, but branches that make equal requests in a different order then diverge.
    """
    wrap_task_factory(_TaskFactory)
