"""`Child`: a run that is a step of another run.

The commit that starts a child also writes an entry to the journal of its parent. So the parent can tell for
certain whether it has started, and can keep it from ever starting by writing that entry first. The commit
that ends the child adds a copy of its head to the entry, which lasts for as long as the parent needs it.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from ...errors import Conflict, NotFound
from ...kernel import StepRecord, read_record
from ...kernel.executions import OUTAGES, FinalStep
from ...ports.store import Commit
from .calls import Arguments, StepCall, salted
from .loop import Stuck
from .options import Options
from .ownership import OwnedRun
from .payloads import pieces_of
from .records import CHILD, Head, Parent, Status, path_of, read_head
from .runs import Start
from .waits import Waits
from .workflow import Workflow

__all__ = ["Child"]


class Child:
    """The child of `parent` for `call`, or for its undo. `key` is that of their record."""

    def __init__(self, parent: OwnedRun, waits: Waits, call: StepCall, key: str) -> None:
        self._parent = parent
        self._runs = parent.runs
        self._waits = waits
        self._call = call
        self._id = salted(key, parent.head)
        self._key = key + CHILD

    async def run(self, workflow: Workflow[..., Any], given: Arguments, timeout_s: float | None) -> Any:
        """Start the child unless it has started, and return its result. Any error is final."""
        options = Options(id=self._id, queue=workflow.queue, timeout_s=timeout_s)
        start = workflow.to_start(given.positional, given.keywords, options, None, self._id)
        start = replace(start, awaited=True, is_unique=True, parent=Parent(self._parent.path, self._key))
        path = await self._parent.answer(partial(self._start, start))
        head = await self._settled(path)
        result = await self._parent.answer(partial(self._runs.payloads(path).read, head.result))
        return workflow.result_of(replace(head, result=result))

    async def cancel(self) -> bool:
        """Cancel the child and wait for its end. Return whether it may have left an effect."""
        parent = self._parent
        while (entry := await parent.answer(self._entry)) is None:
            put = await parent.put(self._key, StepRecord(""))
            commit = Commit((put,), (), parent.journal.conditions(self._key).checks)
            if await parent.claim.insist(commit) is None:
                await parent.check_owned()
        if not (path := entry.name):
            return False
        with suppress(Conflict, NotFound):  # It is past its pivot and runs to its end, or has ended long ago.
            await parent.answer(partial(self._runs.cancel, path))
        head = await self._settled(path)
        if head.status is Status.PARKED:
            raise Stuck(f"the child run {path} is parked. Resume it, and then this one")
        # One that was terminated has an error, and one with several turns has forgotten steps.
        return head.status is Status.DONE or bool(head.error or head.turn)

    async def _entry(self) -> StepRecord | None:
        """Return the entry. Its name is the path of the child, or empty if that is never to start."""
        entry = await self._runs.store.get(self._key)
        return None if entry is None else read_record(entry.value)

    async def _start(self, start: Start) -> str:
        """Start the child unless it has started, and return its path."""
        if (entry := await self._entry()) is not None and entry.name:
            return entry.name
        if entry is not None:  # An earlier owner gave up on it, and died before it recorded that.
            await self._parent.delete([self._key])
        path = path_of(start.workflow.name, start.id)
        try:
            await self._runs.start(start, FinalStep(self._parent.journal, self._key, StepRecord(path)))
        except OUTAGES:
            await self._parent.check_owned()
            raise
        return path

    async def _settled(self, path: str) -> Head:
        """Return the state of the child once it has ended or is parked."""
        parent = self._parent
        try:
            head = await self._waits.child(self._call, parent.answer(partial(self._runs.wait, path)))
        except NotFound:
            if (entry := await parent.answer(self._entry)) is None or not entry.detail:
                raise
            head = read_head(entry.detail)
        parent.payloads.has_pieces |= bool(pieces_of(head.result))  # Those of the copy are the parent's.
        return head
