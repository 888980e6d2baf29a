"""Executions: code that runs again after a crash or an error, but whose writes through handles happen once.

Tasks, workflow steps and schedule ticks are executions, and so are the handlers that extensions run. They all
get the same guarantee: after any interruption, code that reads only Coterie's data leaves the same state as
some uninterrupted run would have. If that is impossible, the execution is parked before its next effect.

To achieve this, each effect is committed together with a journal record of it and of everything that the code
has read since the previous effect. Code that only reads therefore writes no journal. A retry runs the code
from the top, answers its operations from the journal up to the last recorded effect, and runs live from
there. An operation is identified by its target and a digest of its arguments, not by its position. Code that
does not repeat a recorded effect has *diverged*.

Read the modules in this order:

    steps       how a handle takes part in an execution: each of its operations is a step
    execution   one attempt, which replays the journal and then records new operations
    replay      hands each record to the branch that asks for it, or detects that the code has diverged
    pages       how the records of one execution are stored
    journal     where the records are stored, and which node may write them
    remembered  records a value from outside Coterie under a key
    supervisor  decides whether a failed attempt is retried
"""

from .branches import install_task_factory
from .execution import Execution, Section, ownership_lost
from .journal import RAW, Journal, Owner, PendingCommits, SelfRecording, StepRecord, read_record
from .outages import OUTAGES, is_cancelled, is_outage, is_panic, outage_backoff_s, retry_during_outage
from .pages import EFFECT, TRIES, Tries, read_tries
from .raised import deserialize_error, serialize_error
from .records import OperationId, RecordKind, classes_in, digest_of
from .remembered import Key, digest_of_key, remember
from .replay import diverged
from .steps import (
    PLAIN,
    FinalStep,
    Intent,
    NoEffects,
    RecordedStep,
    Step,
    begin_messages,
    begin_step,
    called_without_effects,
    check_attempt,
    current_scope,
    keep_reads,
    recorded,
    recording,
    within_scope,
)
from .supervisor import SUSPECT, Again, Done, Failed, RetryPolicy, Supervisor

__all__ = [
    "EFFECT",
    "OUTAGES",
    "PLAIN",
    "RAW",
    "SUSPECT",
    "TRIES",
    "Again",
    "Done",
    "Execution",
    "Failed",
    "FinalStep",
    "Intent",
    "Journal",
    "Key",
    "NoEffects",
    "OperationId",
    "Owner",
    "PendingCommits",
    "RecordKind",
    "RecordedStep",
    "RetryPolicy",
    "Section",
    "SelfRecording",
    "Step",
    "StepRecord",
    "Supervisor",
    "Tries",
    "begin_messages",
    "begin_step",
    "called_without_effects",
    "check_attempt",
    "classes_in",
    "current_scope",
    "deserialize_error",
    "digest_of",
    "digest_of_key",
    "diverged",
    "install_task_factory",
    "is_cancelled",
    "is_outage",
    "is_panic",
    "keep_reads",
    "outage_backoff_s",
    "ownership_lost",
    "read_record",
    "read_tries",
    "recorded",
    "recording",
    "remember",
    "retry_during_outage",
    "serialize_error",
    "within_scope",
]
