"""`Branches`: a body and the branches of its `gather` and `first`, of which one runs at a time.

They move only when one of their calls gets its answer, and then until all of them wait again. So the same
answers in the same order lead to the same state, whatever the branches share.

A cancel is such an answer: each branch that it concerns gets `asyncio.CancelledError` from one of its calls.
From then on, the branch can make calls only while it handles that error.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from ...kernel.error_registry import ErrorRegistry
from .body import Ended, PlayedBody, Stuck, Unclosed
from .steps import Asked, ContinueCall, GatherCall, Race, Recorded, StepCall, UndoCall, WaitCall

__all__ = ["Branches", "last_first"]

_enter_task = asyncio.tasks._enter_task  # noqa: SLF001 - documented in "Extending asyncio"
_leave_task = asyncio.tasks._leave_task  # noqa: SLF001

_MAX_CLEANUP = 10_000
"""How many calls a branch may make once it is cancelled, with those of its own branches."""


class _Branch:
    """A coroutine, as number `index` of a group. The body itself has no group."""

    def __init__(self, body: PlayedBody, group: _Group | None = None, index: int = 0) -> None:
        self.body = body
        self.group = group
        self.index = index
        self.awaits: Recorded | _Group | None = None
        self.steps: list[StepCall] = []
        """What is to be undone if it loses."""
        self.cancel: asyncio.CancelledError | None = None
        """The error that has told it that it is cancelled."""
        self.cleanup_calls = 0

    def lineage(self) -> Iterator[_Branch]:
        """Yield this branch, the one that waits for it, and so on up to the body."""
        branch: _Branch | None = self
        while branch is not None:
            yield branch
            branch = None if branch.group is None else branch.group.parent

    def cancelled(self) -> _Branch | None:
        """Return the nearest branch of its lineage that was told that it is cancelled."""
        if self.cancel is not None:
            return self
        return None if self.group is None else self.group.parent.cancelled()

    def family(self) -> Iterator[_Branch]:
        """Yield the branches that this one waits for, at any depth, and then itself."""
        if isinstance(self.awaits, _Group):
            for branch in self.awaits.running.values():
                yield from branch.family()
        yield self


class _Group:
    """A call of `gather` or `first` that is in progress."""

    def __init__(self, call: GatherCall, parent: _Branch) -> None:
        self.call = call
        self.parent = parent
        self.rest: Iterator[Any] | None = iter(call.branches)
        """The branches that have yet to begin."""
        self.running: dict[int, _Branch] = {}
        self.values: list[Any] = []
        self.errors: dict[int, BaseException] = {}
        self.winner: int | None = None
        self.lost: list[StepCall] = []
        """The steps of the losers."""
        self.is_cancelled = False
        """Whether a cancel from outside of the group has reached one of its branches."""

    def answer(self) -> tuple[Any, BaseException | None]:
        """Return the value or the error for the parent, once all branches have ended."""
        if (won := self.winner) is not None:
            return Race(won, self.values[won], self.errors.get(won), last_first(self.lost)), None
        if self.errors:
            return None, self.errors[min(self.errors)]
        return self.call.result(self.values), None


class Branches(Mapping[str, Recorded]):
    """A body that has run up to its first calls, as a mapping of the open calls by position.

    If `cancelled`, the run is being cancelled.
    """

    def __init__(self, body: PlayedBody, errors: ErrorRegistry, *, cancelled: bool) -> None:
        self.cancelled: bool = cancelled
        self.ended: Ended | None = None
        """How the body has ended. After `continue_as_new`, the value is that call."""
        self.mistake: Stuck | None = None
        """The first mistake in the program. The branch that made it counts as cancelled."""
        self._errors = errors
        self._now = body.calls.now
        self._open: dict[str, tuple[Recorded, _Branch]] = {}
        self._changed: dict[str, None] = {}
        self._generators = body.calls.generators
        self._names: set[str] = set()
        self._root = _Branch(body)
        self._ready: deque[tuple[_Branch, Any, BaseException | None]] = deque([(self._root, None, None)])
        self._failures: dict[int, BaseException] = {}
        """The errors of steps, by `id`."""
        self._run()

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[str]:
        return iter(self._open)

    def __getitem__(self, position: str) -> Recorded:
        return self._open[position][0]

    def take_changes(self) -> list[Recorded]:
        """Return the open calls that are new since the last time, or may have become doomed."""
        changed, self._changed = self._changed, {}
        return [self[position] for position in changed]

    def is_doomed(self, call: Recorded) -> bool:
        """Return whether an open call is to be interrupted: its branch is cancelled, and not yet told."""
        if isinstance(call, UndoCall):
            return False
        for branch in self._open[call.position][1].lineage():
            if branch.cancel is not None:
                return False
            if branch.group is not None and branch.group.winner is not None:
                return True
        return self.cancelled

    def note_effect(self, call: StepCall) -> None:
        """Note that an open step is to be undone if its branch loses."""
        self._open[call.position][1].steps.append(call)

    def answer(self, call: Recorded, at: float, value: Any, error: BaseException | None) -> None:
        """End an open call at the time `at`, and run the branches until all of them wait again."""
        if error is not None:
            self._failures[id(error)] = error
        self._ready.append((self._take(call, at), value, error))
        self._run()

    def interrupt(self, call: Recorded, at: float) -> None:
        """Do as `answer`, but tell the branch that it is cancelled."""
        self._cancel(self._take(call, at))
        self._run()

    def close(self) -> None:
        """End the coroutines that have not ended, the innermost first."""
        for branch in self._root.family():
            branch.body.close()
        self._generators.leave_all()
        self._generators.close_left()

    def _take(self, call: Recorded, at: float) -> _Branch:
        self._now = max(self._now, at)
        self._changed.pop(call.position, None)
        return self._open.pop(call.position)[1]

    def _run(self) -> None:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None  # noqa: S101 - a coroutine runs in a task
        _leave_task(loop, task)  # So that asyncio.timeout() in a body fails, and does not cancel the run.
        try:
            while self._ready:
                self._resume(*self._ready.popleft())
        finally:
            _enter_task(loop, task)

    def _resume(self, branch: _Branch, value: Any, error: BaseException | None) -> None:
        branch.awaits, branch.body.calls.now = None, self._now
        asked = branch.body.resume(value, error)
        if isinstance(asked, Ended):
            self._end(branch, asked)
        elif (unclosed := self._unclosed()) is not None:
            self._end(branch, Ended(error=unclosed))
        elif not self._admits(branch, asked):
            return
        elif isinstance(call := asked.call, GatherCall):
            branch.awaits = _Group(call, branch)
            self._fill(branch.awaits)
        elif isinstance(call, ContinueCall):
            self._end(branch, Ended(call))
        elif isinstance(call, StepCall) and call.is_named and not self._claim(call.name):
            # If `step` raised this, a loop that retries would never get to an `await` again.
            stuck = Stuck(f"two steps of this run are called {call.name!r}: give one of them another name")
            self._end(branch, Ended(error=stuck))
        else:
            branch.awaits, self._open[call.position] = call, (call, branch)
            self._changed[call.position] = None

    def _unclosed(self) -> Unclosed | None:
        """Close the generators that were left early; return the mistake if one could not clean up."""
        names = self._generators.close_left()
        return Unclosed(names[0]) if names else None

    def _claim(self, name: str) -> bool:
        """Note the name of a step, and return whether it was free."""
        is_free = name not in self._names
        self._names.add(name)
        return is_free

    def _admits(self, branch: _Branch, asked: Asked) -> bool:
        """Return whether a call may be made. If not, it is answered: no branch outlasts its cancel."""
        cancelled = branch.cancelled()
        if cancelled is None:
            return True
        cancelled.cleanup_calls += 1
        if cancelled.cleanup_calls > _MAX_CLEANUP:
            stuck = Stuck(f"the body goes on for more than {_MAX_CLEANUP} calls after it was cancelled")
            self._end(branch, Ended(error=stuck))
            return False
        call, cancel = asked.call, branch.cancel
        is_endless = isinstance(call, WaitCall) and call.timeout_s is None
        if cancel is None or (_is_cleanup(asked.handling, cancel) and not is_endless):
            return True
        self._ready.append((branch, None, cancel.with_traceback(None)))
        return False

    def _cancel(self, branch: _Branch) -> None:
        branch.cancel = asyncio.CancelledError()
        self._ready.append((branch, None, branch.cancel))
        _cancel_groups(branch)

    def _fill(self, group: _Group) -> None:
        """Begin as many branches of a group as it has room for; let its parent go on if all have ended."""
        call, parent = group.call, group.parent
        parent.body.calls.now = self._now
        while group.rest is not None and len(group.running) < call.limit:
            index = len(group.values)
            body = parent.body.next_branch(call.position, index, group.rest)
            if isinstance(body, PlayedBody):
                group.values.append(None)
                group.running[index] = _Branch(body, group, index)
                self._ready.append((group.running[index], None, None))
                continue
            group.rest = None
            if body is not None and body.error is not None:
                group.errors[index] = body.error
        if group.running:
            return
        if group.is_cancelled:
            self._cancel(parent)
        else:
            self._ready.append((parent, *group.answer()))

    def _end(self, branch: _Branch, ended: Ended) -> None:
        branch.body.close()
        if branch is self._root:
            self._generators.leave_all()
        if (mistake := self._mistake_in(branch, ended) or self._unclosed()) is not None:
            self.mistake = self.mistake or mistake
            _cancel_groups(branch)
        if (group := branch.group) is None:
            self.ended = ended
            return
        del group.running[branch.index]
        group.values[branch.index] = ended.value
        if ended.error is not None:
            group.errors[branch.index] = ended.error
        (group.parent.steps if group.winner is None else group.lost).extend(branch.steps)
        if group.call.result is Race and group.winner is None and not group.is_cancelled:
            group.winner = branch.index
            for loser in group.parent.family():
                if isinstance(loser.awaits, Recorded):
                    self._changed[loser.awaits.position] = None
        self._fill(group)

    def _mistake_in(self, branch: _Branch, ended: Ended) -> Stuck | None:
        """Return what is wrong with the program if a branch ends like this."""
        error, is_cancelled = ended.error, branch.cancelled() is not None
        if error is None:
            forgotten = ", ".join(map(repr, branch.body.calls.pending.values()))
            if not forgotten or is_cancelled:
                return None
            if isinstance(ended.value, ContinueCall):
                return Stuck(
                    f"continue_as_new would skip {forgotten}: call it when all steps have been awaited, "
                    "and outside of any `try` or `async with` that cleans up in a step"
                )
            return Stuck(f"the body called {forgotten} without awaiting it")
        if isinstance(error, Stuck):
            return error
        if id(error) in self._failures or self._errors.find(error) is not None:
            return None
        if is_cancelled and isinstance(error, asyncio.CancelledError):
            return None
        mistake = Stuck(
            f"the body raised {type(error).__name__}: {error}. To end the run, an error must come "
            "from a step, or be declared with @app.error"
        )
        mistake.__cause__ = error
        return mistake


def _cancel_groups(branch: _Branch) -> None:
    """Note the cancel of a branch in the groups around it, up to where it comes from."""
    for each in branch.lineage():
        group = each.group
        if group is None or group.winner is not None:
            return
        group.is_cancelled = True
        group.rest = None


def _is_cleanup(handling: BaseException | None, cancel: BaseException) -> bool:
    """Return whether an error stems from `cancel`, or from closing a generator, which hides its cause."""
    while handling is not None and handling is not cancel and not isinstance(handling, GeneratorExit):
        handling = handling.__context__
    return handling is not None


def last_first(steps: Iterable[StepCall]) -> list[StepCall]:
    """Return steps in the order in which they are undone."""
    return sorted(steps, key=lambda step: [*map(int, step.position.split("."))], reverse=True)
