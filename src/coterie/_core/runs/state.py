"""The records that the Store holds for runs of workflows and tasks.

The state of a run is one Store entry, its head (`RunHead`). The version of that entry is the run's fence:
every commit by the owning node checks that the version has not changed.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from ..codec import record_decoder
from ..effects import StepRecord, serialize_error
from ..errors import InvalidArgument, Outcome, RemoteError
from ..ports.context import Carrier, RunInfo
from ..ports.wire import Failure
from ..storage.names import quoted

__all__ = [
    "ASIDE",
    "CANCEL",
    "CANCELLED",
    "CHILD",
    "FOREVER_S",
    "LATEST",
    "START_SUFFIX",
    "TASK_STEP",
    "UNDO",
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
    "ordered_records",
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
"""The longest allowed sleep. Also used as the timeout of a wait that has no timeout."""
LATEST = 10**10
"""A timestamp, in seconds since 1970, that no run ever reaches.

Every timestamp in a key therefore fits in ten digits, and `LATEST` minus a timestamp sorts newest first.
"""
START_SUFFIX = "-until"
"""The position suffix of a start record, which says only that a call has begun and gives its deadline."""
CHILD = "-child/"
"""The key suffix of the journal entry that names a step's child run. The slash excludes it from replay."""
UNDO = "-undo"
"""The position suffix of the record that says that a step was undone."""
CANCEL = "cancel"
"""The position of the record that marks when the body was notified of the run's cancellation."""
TASK_STEP = "step"
"""The position of the only step of a task."""
ASIDE = "?"
"""Prefixed to a workflow's name, the ready queue for its runs that wait for a node with matching code."""
CANCELLED = "~cancelled"
"""The ready queue of runs that were cancelled before they began. Any node may end them."""

_MAX_ID = 200
_MAX_DETAIL_BYTES = 32 * 1024
_MAX_TEXT = 4000
_MAX_TRACEBACK = 8000


class Status(enum.StrEnum):
    """The lifecycle state of a run."""

    DUE = "due"
    """The run is waiting for a timer, a signal or a node."""
    RUNNING = "running"
    PARKED = "parked"
    """The run cannot continue until a person intervenes."""
    DONE = "done"
    FAILED = "failed"
    """The run ended with an error, and its steps were undone."""
    CANCELLED = "cancelled"
    """The run was cancelled and its steps were undone, or it was terminated."""


_ENDED = frozenset({Status.DONE, Status.FAILED, Status.CANCELLED})


class Cause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored form of an error."""

    code: str
    message: str
    hint: str
    outcome: Outcome
    detail: bytes = b""
    after_effect: bool = False
    """Whether the step may have had an effect before the error. A declared error keeps its own `outcome`."""
    traceback: str = ""
    """The end of the traceback. Empty if nothing was raised, as for a cancellation or a crashed worker."""
    preserved: bytes = b""
    """The serialized exception, with its type and attributes, if a step raised it as a `FinalError`."""

    def preserving(self, error: Exception) -> Cause:
        """Return this cause with a serialized copy of `error`, unless the copy is too large."""
        preserved = serialize_error(error)
        return (
            msgspec.structs.replace(self, preserved=preserved)
            if len(preserved) <= _MAX_DETAIL_BYTES
            else self
        )

    @classmethod
    def of(cls, failure: Failure) -> Cause:
        """Convert an error from its wire form to its stored form.

        An oversized error is truncated to its type, the beginning of its message and the end of its
        traceback.
        """
        detail = failure.detail if len(failure.detail) <= _MAX_DETAIL_BYTES else b""
        message, hint, traceback = clipped(failure.message), clipped(failure.hint), failure.traceback
        return cls(
            failure.code, message, hint, failure.outcome, detail, traceback=traceback[-_MAX_TRACEBACK:]
        )

    def __str__(self) -> str:
        # Errors that the app does not declare all share one code, and carry their type name in `detail`.
        type_name = self.code == RemoteError.code and self.detail and msgspec.msgpack.decode(self.detail)
        return f"{type_name or self.code}: {self.message}"

    @property
    def failure(self) -> Failure:
        """The error in its wire form."""
        return Failure(
            self.code,
            self.message,
            hint=self.hint,
            outcome=self.outcome,
            detail=self.detail,
            traceback=self.traceback,
        )


class StepDetail(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The workflow-specific metadata in a journal record, stored in `StepRecord.detail`."""

    at: float
    """When the record was made, in seconds since 1970."""
    arguments: bytes = b""
    """The last of `StepCall.digests`. Empty if the call is not a step."""
    cause: Cause | None = None
    """The error that the call failed with, if any."""
    attempts: int = 1
    """The number of attempts made by the last node that worked on the step."""
    took_s: float = 0.0
    """How long the call took on the last node that worked on it, including all attempts."""
    copied: bool = False
    """Whether a fork copied the record from another run. The new run never undoes a copied step."""
    number: int = 0
    """The record's sequence number. The body receives a run's records in this order."""
    needs_undo: bool = False
    """Whether the step has an `undo` and may have had an effect."""
    interrupted: bool = False
    """Whether a cancellation interrupted the step.

    In the `CANCEL` record, this says instead whether the cancellation interrupts all open steps.
    """
    until: float = 0.0
    """In a start record, the deadline of the wait or step. In any other record, 0."""
    delay_s: float = 0.0
    """The delay that the body requested, if the call is a timer."""

    @property
    def is_start(self) -> bool:
        """Whether this is the start record of a step, which says only that the step has begun."""
        return bool(self.until and self.arguments)


class SignalReceipt(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Proof that a run was sent the signal with a particular id. Used to drop duplicates."""

    digest: bytes
    """The digest of the signal's value. Empty if the receipt had expired when the run answered."""
    answer: bytes = b""
    """The run's answer, if the signal is an update."""


class Parent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A child run's reference to the run that started it as a step."""

    path: str
    key: str
    """The key of the entry in the parent's journal that receives a copy of the child's final head."""


class Chunk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The part of a batch that one run processes: `inputs` inputs, starting at index `first`."""

    batch: str
    first: int
    inputs: int
    failed: int = 0
    """How many of the inputs failed. Set when the run is done."""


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
"""Stored names for the fields that most finished runs have. Full names would double the size of a head."""


class RunHead(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, rename=_SHORT_NAMES.get
):
    """The stored state of a run. Times are in seconds since 1970.

    An unset time is the integer 0, because the encoder omits that value but would store the float 0.0.
    """

    # Set when the run is started.
    workflow: str
    """The workflow's name, followed by its version unless that is 1: `checkout@2`."""
    id: str
    arguments: bytes
    digest: bytes
    """The digest of the arguments that the run was started with."""
    created: float
    salt: float = 0
    """Makes the run's step keys differ from those of an earlier run with the same id."""
    parent: Parent | None = None
    chunk: Chunk | None = None
    patches: tuple[str, ...] = ()
    """The patches that the workflow declared when the run began."""
    attributes: Mapping[str, str] = {}
    """Names and values by which the run can be searched."""
    context: Carrier | None = None
    """The context inherited from the code that started the run, such as the trace and the principal."""
    timeout_s: float = 0
    """How long the run may take, or 0 for no limit."""
    deadline: float = 0
    """When `timeout_s` runs out, or 0."""
    expires: float = 0
    """When the run times out if it has not begun by then, or 0."""
    keep_s: float | None = None
    """How long the run is retained after it succeeds. None means the node's default."""
    unique: bool = False
    """Whether the run was started with `unique=True`, so that a later start may replace it."""
    pool: str = ""
    """For a task, the per-node pool (`ASYNC`, `THREADS` or `WORKERS`) in which the run needs a slot."""
    queue: str = ""
    """The queue in which the run needs a slot, if any."""
    key: str = ""
    """The key, such as a customer's name, that the run counts against in the queue's `per_key` limit."""
    priority: int = 0
    lenders: Mapping[str, str] = {}
    """By queue name, the path of the ancestor run that holds a slot there while it waits for this run."""

    # Scheduling and ownership.
    status: Status
    due: float = 0
    """When the run continues, while its status is `DUE`."""
    ready: bool = False
    """Whether the run waits in a ready queue rather than for a timer. `due` then only sets the order."""
    is_set_aside: bool = False
    """Whether the run is ready, but waits for a node that has its code."""
    signals: tuple[str, ...] = ()
    """The names of the signals that wake the run, while its status is `DUE`."""
    slot: str = ""
    """The Store key of the run's slot in its queue, while it holds a slot."""
    owner: str = ""
    """The member id of the node that owns the run, while its status is `RUNNING`."""
    node: str = ""
    """The name of the node that last worked on the run."""
    claims: int = 0
    """How many times a node has claimed the run."""
    is_orphaned: bool = False
    """Whether the last owner stopped without handing the run over, perhaps in the middle of a step."""
    takeovers: int = 0
    """How many owners in a row have died without recording a step."""
    recorded: int = 0
    """How many journal entries the run had when `takeovers` last reached its limit."""

    # Progress and outcome.
    not_started: bool = msgspec.field(default=False, name="idle")
    """Whether it is certain that the run's body has not begun."""
    began: float = 0.0
    """When a node first claimed the run, or when its latest turn began."""
    turn: int = 0
    """How many times the run has restarted with an empty journal, by `continue_as_new` or `retry`.

    The stretch between two such restarts is called a turn.
    """
    retries: int = 0
    """How many of the restarts counted in `turn` were caused by `retry`."""
    journal: bytes = b""
    """The run's records, as a payload. Until the run ends, there may be more in pages: see `ownership`."""
    pivot: str = ""
    """The name of the pivot step (the point of no return), once that step has started."""
    cause: Cause | None = None
    """The error or cancellation for which the run is being undone, or was undone."""
    error: str = ""
    """Why the run is parked or waits for a retry, or a note that it was terminated."""
    mismatch: str = ""
    """The position of a step that had begun, if the run is parked because the body no longer calls it."""
    was_parked: bool = False
    """Whether the run was cancelled while parked. If so, its open steps are interrupted, not retried."""
    result: bytes = b""
    attempts: int = 1
    """The number of a task's current, next or final attempt. A finished task has no journal to say that."""
    unread: Mapping[str, int] = {}
    """By signal name, how many signals the run had not received when it ended."""
    ended: float = 0.0

    def released(self, due: float) -> RunHead:
        """Return this head without an owner, ready for any node to claim. `due` sets its queue order."""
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
        """Return whether this head and `other` belong to the same claim, so the owner has not changed."""
        return (self.owner, self.claims, self.created) == (other.owner, other.claims, other.created)

    def info(self, attempt: int) -> RunInfo:
        """Return the description of the run that user code sees."""
        return RunInfo(self.workflow.partition("@")[0], self.id, attempt)

    @property
    def interruptions(self) -> int:
        """How often a task was claimed again for another reason than a retry, such as a crash."""
        return max(0, self.claims - self.attempts)

    @property
    def is_settled(self) -> bool:
        """Whether the run has ended or is parked."""
        return self.status in _ENDED or self.status is Status.PARKED

    @property
    def has_ended(self) -> bool:
        """Whether the run is done, failed or cancelled."""
        return self.status in _ENDED

    @property
    def is_over(self) -> bool:
        """Whether the run has ended or is being undone."""
        return self.has_ended or self.cause is not None

    @property
    def can_time_out(self) -> bool:
        """Whether the run will be cancelled at `ends_at`."""
        return bool(self.ends_at) and self.cause is None and not self.pivot and not self.has_ended

    @property
    def ends_at(self) -> float:
        """When the run expires or reaches its deadline, whichever comes first, or 0 for never."""
        return (
            min(self.expires, self.deadline or LATEST) if self.expires and not self.began else self.deadline
        )

    @property
    def has_borrowed(self) -> bool:
        """Whether the run's queue slot is borrowed from a run that is waiting for it."""
        return bool(self.slot) and self.slot.endswith(f"/{self.lenders.get(self.queue)}")

    @property
    def ready_queue(self) -> str:
        """The name of the queue in which the run waits while it is ready.

        The name says what the run needs, and therefore which nodes can claim it:

        `mail`          a slot in the queue `mail`
        `mail~threads`  a thread on a node that serves `mail`; the run already has its slot
        `~threads`      a thread; the run has no queue
        `~`             only a node

        See also `ASIDE` and `CANCELLED`.
        """
        if self.is_set_aside:
            return ASIDE + self.workflow
        if self.cause is not None:  # A run needs no slot to be undone.
            return CANCELLED if self.not_started else f"{self.queue}~"
        return self.queue if self.queue and not self.slot else self.queue + (self.pool or "~")

    @property
    def is_untouched(self) -> bool:
        """Whether the run has neither begun nor been cancelled."""
        return self.status is Status.DUE and not self.began and self.cause is None

    @property
    def is_new(self) -> bool:
        """Whether the run is unchanged since its start: no journal, query answers or earlier arguments."""
        return self.is_untouched and self.not_started and not self.turn and self.due <= self.created

    @property
    def needs_slot(self) -> bool:
        """Whether the run cannot continue until it gets a slot in its queue."""
        return bool(self.queue) and not self.slot and self.cause is None

    @property
    def left_unread(self) -> str:
        """A description of `unread` that follows the run's name in a message, or an empty string."""
        signals = ", ".join(f"{name!r} ({count})" for name, count in self.unread.items())
        return signals and f"has ended without taking the signals {signals}"

    @property
    def path(self) -> str:
        """The name of the run in keys and in commands: `checkout/order-7`."""
        return f"{self.workflow.partition('@')[0]}/{quoted(self.id)}"

    @property
    def title(self) -> str:
        """The workflow's name and version for display: `checkout version 2`."""
        return f"{self.workflow.partition('@')[0]} version {self.version}"

    @property
    def version(self) -> int:
        """The version of the workflow in which the run continues."""
        return int(self.workflow.partition("@")[2] or 1)


def clipped(text: str) -> str:
    """Truncate an error message, because messages from other code can be megabytes long."""
    return text if len(text) <= _MAX_TEXT else f"{text[:_MAX_TEXT]}..."


def ordered_records(records: Mapping[str, StepRecord]) -> list[tuple[str, StepRecord]]:
    """Return the latest record of each call and each undo, paired with its position.

    The records are in the order in which the body receives them. Calls that have only a start record come
    last.
    """
    begun = {
        key.removesuffix(START_SUFFIX): record
        for key, record in records.items()
        if key.endswith(START_SUFFIX)
    }
    ended = {key: record for key, record in records.items() if not key.endswith(START_SUFFIX)}
    return sorted((begun | ended).items(), key=_order_of)


def _order_of(item: tuple[str, StepRecord]) -> tuple[bool, int, float, str]:
    detail = read_detail(item[1].detail)
    return bool(detail.until), detail.number, detail.at, item[0]


def step_numbers(positions: Iterable[str]) -> dict[str, int]:
    """Map the positions from `ordered_records` to the step numbers that are shown to users."""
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
"""Encodes any of the record types in this module."""
read_detail: Callable[[bytes], StepDetail] = record_decoder(StepDetail, "a step of a workflow")
read_journal: Callable[[bytes], dict[str, StepRecord]] = record_decoder(
    dict[str, StepRecord], "what a workflow has done"
)
"""Decodes the journal records in a head or a page, by position."""
read_answers: Callable[[bytes], dict[str, bytes]] = record_decoder(
    dict[str, bytes], "the answers of a workflow to queries"
)
read_receipt: Callable[[bytes], SignalReceipt] = record_decoder(SignalReceipt, "the receipt for a signal")
read_signals: Callable[[bytes], list[tuple[str, bytes]]] = record_decoder(
    list[tuple[str, bytes]], "the signals to a workflow"
)
"""Decodes a run's mailbox into pairs of signal name and value, oldest first."""
