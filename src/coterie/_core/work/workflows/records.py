"""What the Store keeps of the runs of workflows.

A run is one entry, its `RunHead`. The version of that entry is the fence of the run: each write of the owner
demands that it has not changed.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from ...errors import InvalidArgument, Outcome, RemoteError
from ...kernel import StepRecord
from ...kernel.executions import preserve
from ...kernel.names import quoted
from ...ports.codec import record_decoder
from ...ports.context import Carrier, RunInfo
from ...ports.wire import Failure

__all__ = [
    "ASIDE",
    "CANCEL",
    "CANCELLED",
    "CHILD",
    "FOREVER_S",
    "LATEST",
    "TASK_STEP",
    "UNDO",
    "UNTIL",
    "Cause",
    "Chunk",
    "Parent",
    "RunHead",
    "SignalReceipt",
    "Status",
    "StepDetail",
    "checked_id",
    "clipped",
    "encode",
    "past_records",
    "path_of",
    "read_answers",
    "read_detail",
    "read_head",
    "read_journal",
    "read_receipt",
    "read_signals",
    "step_numbers",
]

FOREVER_S = 100 * 366 * 86400.0
"""The longest sleep, and the timeout of a wait that has none."""
LATEST = 10**10
"""A time in seconds that no run reaches: so all have ten digits, and `LATEST` less a time sorts backwards."""
UNTIL = "-until"
"""The suffix of the key of a record that only says that a call has begun, and until when it may last."""
CHILD = "-child/"
"""The suffix of the key that names the child of a step. With the slash, the journal does not replay it."""
UNDO = "-undo"
"""The suffix of the key of a record that says that a step was undone."""
CANCEL = "cancel"
"""The position of the record that says when the body was told of the run's cancellation."""
TASK_STEP = "step"
"""The position of the only step of a task."""
ASIDE = "?"
"""With the name of a workflow, the ready queue of its runs while no node declares it."""
CANCELLED = "~cancelled"
"""The ready queue of runs that were cancelled before they began. Any node may end them."""

_MAX_ID = 200
_MAX_DETAIL_BYTES = 32 * 1024
_MAX_TEXT = 4000
_MAX_TRACEBACK = 8000


class Status(enum.StrEnum):
    """Where a run is."""

    DUE = "due"
    """It waits for its time, or for a node."""
    RUNNING = "running"
    PARKED = "parked"
    """It needs a person."""
    DONE = "done"
    FAILED = "failed"
    """It ended with an error, and its steps were undone."""
    CANCELLED = "cancelled"
    """It was cancelled and its steps were undone, or it was terminated."""


_ENDED = frozenset({Status.DONE, Status.FAILED, Status.CANCELLED})


class Cause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error as it is kept."""

    code: str
    message: str
    hint: str
    outcome: Outcome
    detail: bytes = b""
    after_effect: bool = False
    """Whether the step may have had an effect before, although a declared error keeps its own outcome."""
    traceback: str = ""
    """The end of its traceback. Empty if nothing was raised, as for a cancellation or a crashed worker."""
    preserved: bytes = b""
    """The error with its type and attributes, if a step has raised it as a `FinalError`."""

    def preserving(self, error: Exception) -> Cause:
        """Return this cause with a copy of the error, unless that is too large."""
        preserved = preserve(error)
        return (
            msgspec.structs.replace(self, preserved=preserved)
            if len(preserved) <= _MAX_DETAIL_BYTES
            else self
        )

    @classmethod
    def of(cls, failure: Failure) -> Cause:
        """Return the stored form of an error, given the form in which it would be sent.

        Of one that is too large, the type, the beginning of the message and the end of the traceback
        are kept.
        """
        detail = failure.detail if len(failure.detail) <= _MAX_DETAIL_BYTES else b""
        message, hint, traceback = clipped(failure.message), clipped(failure.hint), failure.traceback
        return cls(
            failure.code, message, hint, failure.outcome, detail, traceback=traceback[-_MAX_TRACEBACK:]
        )

    def __str__(self) -> str:
        # All errors that the app does not declare have one code, and their type as the detail.
        type_name = self.code == RemoteError.code and self.detail and msgspec.msgpack.decode(self.detail)
        return f"{type_name or self.code}: {self.message}"

    @property
    def failure(self) -> Failure:
        """The error in the form in which it would be sent."""
        return Failure(
            self.code,
            self.message,
            hint=self.hint,
            outcome=self.outcome,
            detail=self.detail,
            traceback=self.traceback,
        )


class StepDetail(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """What a workflow adds to the record of a step."""

    at: float
    """When the record was made, in seconds since 1970."""
    arguments: bytes = b""
    """The last of `StepCall.digests`. Empty if the call is no step."""
    cause: Cause | None = None
    """The error that it ended with."""
    attempts: int = 1
    """How often the last node has tried it."""
    took_s: float = 0.0
    """How long it took there, with all attempts."""
    copied: bool = False
    """Whether another run has done the step: this one never undoes it."""
    number: int = 0
    """The body gets the records of a run in the order of their numbers."""
    needs_undo: bool = False
    """Whether the step has an `undo`, and may have had an effect."""
    interrupted: bool = False
    """Whether a cancellation has interrupted the step. In its own record: whether it interrupts all steps."""
    until: float = 0.0
    """In a record that only says that a wait or a step has begun: when it ends at the latest."""
    delay_s: float = 0.0
    """The delay that the body has asked for, if the call is a timer."""

    @property
    def is_start(self) -> bool:
        """Whether the record only says that a step has begun, and for which item."""
        return bool(self.until and self.arguments)


class SignalReceipt(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Says that a run was given the signal with an id."""

    digest: bytes
    """Of its value; empty if the receipt had expired when the answer came."""
    answer: bytes = b""
    """The run's answer, if the signal is an update."""


class Parent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The run that a child is a step of."""

    path: str
    key: str
    """Of the entry in its journal that gets a copy of the child's last head."""


class Chunk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The inputs of a batch that a run has: so many, from the number `first` on."""

    batch: str
    first: int
    inputs: int
    failed: int = 0
    """How many of them have failed, once the run is done."""


_SHORT_NAMES = {
    "workflow": "w",
    "id": "i",
    "arguments": "a",
    "digest": "d",
    "created": "c",
    "salt": "t",
    "pool": "p",
    "status": "s",
    "node": "n",
    "claims": "l",
    "began": "b",
    "journal": "j",
    "result": "r",
    "ended": "e",
}
"""How the fields that most runs keep after their end are stored. Full names would double their size."""


class RunHead(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, rename=_SHORT_NAMES.get
):
    """The state of a run. Times are in seconds since 1970.

    A time that is not set is the integer 0. The encoder leaves that out, but would store a float 0.0.
    """

    # What its start has said.
    workflow: str
    """Its name, and its version unless that is 1: `checkout@2`."""
    id: str
    arguments: bytes
    digest: bytes
    """Of the arguments that the run was started with."""
    created: float
    salt: float = 0
    """What tells the keys of its steps from those of an earlier run with this id."""
    parent: Parent | None = None
    chunk: Chunk | None = None
    patches: tuple[str, ...] = ()
    """The patches that the workflow declared when the run began."""
    attributes: Mapping[str, str] = {}
    """What it can be found by."""
    context: Carrier | None = None
    """What it inherits from the code that started it, such as the trace and the principal."""
    timeout_s: float = 0
    """How long it may take, or 0."""
    deadline: float = 0
    """When that time is up, or 0."""
    expires: float = 0
    """When it times out if it has not begun by then, or 0."""
    keep_s: float | None = None
    """How long it is kept once it has succeeded, if not for the node's default."""
    unique: bool = False
    """Whether it was started with that option, so that a later start may replace it."""
    pool: str = ""
    """The pool of a node in which it needs a slot, if it is a task."""
    queue: str = ""
    """The queue that it needs a slot in."""
    key: str = ""
    """On whose behalf it runs, for the limits of the queue."""
    priority: int = 0
    lenders: Mapping[str, str] = {}
    """By queue, the run with a slot in it that waits for this one: its parent, or a further ancestor."""

    # Where it is.
    status: Status
    due: float = 0
    """When it continues, while it is due."""
    ready: bool = False
    """Whether it waits in a ready queue, and not for a timer. `due` then only decides the order."""
    is_set_aside: bool = False
    """Whether it is ready, but waits for a node that has its code."""
    signals: tuple[str, ...] = ()
    """The signals that wake it, while it is due."""
    slot: str = ""
    """The key of its slot in the queue, while it has one."""
    owner: str = ""
    """The member that is working on it, while it is running."""
    node: str = ""
    """The name of the node that worked on it last."""
    address: str = ""
    """Where the owner listens."""
    claims: int = 0
    """How often a node has taken it."""
    is_orphaned: bool = False
    """Whether its last owner has stopped without handing it over, perhaps in the middle of a step."""
    takeovers: int = 0
    """How many nodes in a row have died without having recorded a step."""
    recorded: int = 0
    """How many records it had when `takeovers` was counted from 0."""

    # What it has done.
    idle: bool = False
    """Whether it is certain that its body has not begun."""
    began: float = 0.0
    """When a node took it for the first time, or when its last turn began."""
    turn: int = 0
    """How often it has restarted with a new journal, by `continue_as_new` or `retry`."""
    retries: int = 0
    """How many of those turns were retries."""
    journal: bytes = b""
    """Its records, as a payload. Until it has ended, there may be more in pages: see `ownership`."""
    pivot: str = ""
    """The name of the point of no return, once that step has started."""
    cause: Cause | None = None
    """Why it is being undone, or was."""
    error: str = ""
    """Why it is parked, or that it was terminated."""
    mismatch: str = ""
    """The position of a step that had begun, if it is parked because the body does not call it any more."""
    was_parked: bool = False
    """Whether it was cancelled while parked. Then its open steps are interrupted, and not tried again."""
    result: bytes = b""
    attempts: int = 1
    """How many attempts a task has made. A task that has ended keeps this in place of a journal."""
    unread: Mapping[str, int] = {}
    """How many signals of each kind it had not taken when it ended."""
    ended: float = 0.0

    def released(self, due: float) -> RunHead:
        """Return this head without an owner, ready for any node to take. `due` is its place in the order."""
        return msgspec.structs.replace(
            self,
            status=Status.DUE,
            due=due,
            ready=True,
            is_set_aside=False,
            signals=(),
            owner="",
            is_orphaned=False,
            takeovers=0,
            error="",
            mismatch="",
        )

    def has_claim_of(self, other: RunHead) -> bool:
        """Return whether the run has had no other owner since it was as in `other`."""
        return (self.owner, self.claims, self.created) == (other.owner, other.claims, other.created)

    def info(self, attempt: int) -> RunInfo:
        """Return the run as its own code sees it."""
        return RunInfo(self.workflow.partition("@")[0], self.id, attempt)

    @property
    def is_settled(self) -> bool:
        """Whether it has ended or is parked."""
        return self.status in _ENDED or self.status is Status.PARKED

    @property
    def has_ended(self) -> bool:
        """Whether nothing more will happen."""
        return self.status in _ENDED

    @property
    def is_over(self) -> bool:
        """Whether it has ended, or is only being undone."""
        return self.has_ended or self.cause is not None

    @property
    def can_time_out(self) -> bool:
        """Whether it is cancelled at `ends_at`."""
        return bool(self.ends_at) and self.cause is None and not self.pivot and not self.has_ended

    @property
    def ends_at(self) -> float:
        """When it expires or its time is up, whichever comes first; or 0."""
        return (
            min(self.expires, self.deadline or LATEST) if self.expires and not self.began else self.deadline
        )

    @property
    def has_borrowed(self) -> bool:
        """Whether its slot in the queue is that of a run which waits for it."""
        return bool(self.slot) and self.slot.endswith(f"/{self.lenders.get(self.queue)}")

    @property
    def ready_queue(self) -> str:
        """The queue in which it waits while it is ready. The name says which nodes can take it.

        `mail`          it needs a slot in that queue
        `mail~threads`  it has that slot, and needs a thread on a node that serves the queue
        `~threads`      it has no queue, and needs a thread
        `~`             it needs only a node

        There are also `ASIDE` and `CANCELLED`.
        """
        if self.is_set_aside:
            return ASIDE + self.workflow
        if self.cause is not None:  # To be undone, it needs no slot.
            return CANCELLED if self.idle else f"{self.queue}~"
        return self.queue if self.queue and not self.slot else self.queue + (self.pool or "~")

    @property
    def is_untouched(self) -> bool:
        """Whether it has neither begun nor been cancelled."""
        return self.status is Status.DUE and not self.began and self.cause is None

    @property
    def is_new(self) -> bool:
        """Whether it is as its start has left it: with no journal, no answers and no earlier arguments."""
        return self.is_untouched and self.idle and not self.turn and self.due <= self.created

    @property
    def needs_slot(self) -> bool:
        """Whether it cannot go on before its queue has a slot for it."""
        return bool(self.queue) and not self.slot and self.cause is None

    @property
    def left_unread(self) -> str:
        """A sentence about `unread` that continues the name of the run, or nothing."""
        signals = ", ".join(f"{name!r} ({count})" for name, count in self.unread.items())
        return signals and f"has ended without taking the signals {signals}"

    @property
    def path(self) -> str:
        """The name of the run in keys and in commands: `checkout/order-7`."""
        return f"{self.workflow.partition('@')[0]}/{quoted(self.id)}"

    @property
    def title(self) -> str:
        """The workflow for people: `checkout version 2`."""
        return f"{self.workflow.partition('@')[0]} version {self.version}"

    @property
    def version(self) -> int:
        """The version of the workflow in which the run continues."""
        return int(self.workflow.partition("@")[2] or 1)


def clipped(text: str) -> str:
    """Return the beginning of the text of an error: others may be megabytes long."""
    return text if len(text) <= _MAX_TEXT else f"{text[:_MAX_TEXT]}..."


def past_records(records: Mapping[str, StepRecord]) -> list[tuple[str, StepRecord]]:
    """Return the latest record of each call and undo with its position.

    They are in the order in which the body gets them. The calls that have only begun come last.
    """
    begun = {key.removesuffix(UNTIL): record for key, record in records.items() if key.endswith(UNTIL)}
    ended = {key: record for key, record in records.items() if not key.endswith(UNTIL)}
    return sorted((begun | ended).items(), key=_order_of)


def _order_of(item: tuple[str, StepRecord]) -> tuple[bool, int, float, str]:
    detail = read_detail(item[1].detail)
    return bool(detail.until), detail.number, detail.at, item[0]


def step_numbers(positions: Iterable[str]) -> dict[str, int]:
    """Return the numbers by which people know the calls of a run, given the positions of `past_records`."""
    calls = (each for each in positions if each != CANCEL and not each.endswith(UNDO))
    return {position: number for number, position in enumerate(calls, 1)}


def path_of(workflow: str, id_: str) -> str:
    """Return the name of a run in keys and in commands, such as `checkout/order-7`.

    All versions of a workflow share their ids. Raises `InvalidArgument` if the id cannot be a part of a key.
    """
    return f"{workflow.partition('@')[0]}/{quoted(checked_id('a run', id_))}"


def checked_id(of: str, id_: str) -> str:
    """Return the id of a run or a signal; raise `InvalidArgument` if it cannot be a part of a key."""
    if type(id_) is not str or not id_.isprintable() or not 0 < len(id_.encode()) <= _MAX_ID:
        raise InvalidArgument(
            f"the id of {of} must be text of 1 to {_MAX_ID} printable bytes, not {id_!r:.60}"
        )
    return id_


read_head: Callable[[bytes], RunHead] = record_decoder(RunHead, "a run of a workflow")
encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder().encode
"""Returns the encoding of one of the records of this module."""
read_detail: Callable[[bytes], StepDetail] = record_decoder(StepDetail, "a step of a workflow")
read_journal: Callable[[bytes], dict[str, StepRecord]] = record_decoder(
    dict[str, StepRecord], "what a workflow has done"
)
"""Returns the records in a head or in a page, by position."""
read_answers: Callable[[bytes], dict[str, bytes]] = record_decoder(
    dict[str, bytes], "the answers of a workflow to queries"
)
read_receipt: Callable[[bytes], SignalReceipt] = record_decoder(SignalReceipt, "the receipt for a signal")
read_signals: Callable[[bytes], list[tuple[str, bytes]]] = record_decoder(
    list[tuple[str, bytes]], "the signals to a workflow"
)
"""Returns names and values, the earliest one first."""
