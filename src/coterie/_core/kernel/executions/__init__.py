"""Executions: code that runs again after a crash or an error, and whose effects happen once.

A task, a step of a workflow and a tick of a schedule are executions, and so are the handlers that extensions
run. They share one promise:

    After any interruption, code that reads only Coterie's data leaves what some uninterrupted run would have
    left. Otherwise the execution is parked before its next effect.

Read the modules in this order. `docs/kernel.md` numbers the rules that they refer to.

    steps       what a handle does to take part: each of its operations is a step
    execution   one attempt: it replays the journal, and then records what is new
    replay      gives each record to the branch that asks for it, or finds that the code has diverged
    pages       how the records of one execution are stored
    journal     where they are stored, and who may write there
    remember    records a value from outside under a key
    supervisor  what follows a failure: another attempt, or none
"""

from .branches import follow_branches
from .execution import Execution, Section, ownership_lost
from .journal import RAW, Journal, Owner, PendingCommits, SelfRecording, StepRecord, read_record
from .outages import OUTAGES, is_cancelled, is_outage, is_panic, outage_pause_s, patiently
from .pages import EFFECT, TRIES, Tries, read_tries
from .raised import preserve, revive
from .records import Ask, RecordKind, classes_in, digest_of
from .remember import Key, digest_of_key, remember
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
    "Ask",
    "Done",
    "Execution",
    "Failed",
    "FinalStep",
    "Intent",
    "Journal",
    "Key",
    "NoEffects",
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
    "digest_of",
    "digest_of_key",
    "diverged",
    "follow_branches",
    "is_cancelled",
    "is_outage",
    "is_panic",
    "keep_reads",
    "outage_pause_s",
    "ownership_lost",
    "patiently",
    "preserve",
    "read_record",
    "read_tries",
    "recorded",
    "recording",
    "remember",
    "revive",
    "within_scope",
]
