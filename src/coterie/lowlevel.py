"""The core's building blocks, exported for authors of extensions.

Applications do not need these names, and any release before 1.0 may change them. A name is exported here
because one of Coterie's own extensions uses it, and is removed when no extension uses it any more.
"""

from importlib import import_module
from typing import TYPE_CHECKING

# isort: off

# Blocks, settings and the cluster
from ._core.codec import result_codec
from ._core.tasks.steps import encode_result
from ._core.telemetry.recent import RecentCount
from ._core.replay.commands import FinalError
from ._core.replay.body import is_in_body
from ._core.processes import Job
from ._core.errors import error_of_code
from ._ops.admin.schedules import schedules
from ._ops.admin.workflows import list_runs, show_run
from ._core.tasks.steps import worker_step
from ._core.worker.capacity import WORKERS
from ._core.runs.client import Start
from ._core.runs.queues import ImplicitQueues
from ._core.sql.outbox import apply_row, of_start
from ._core.processes.link import ask_node, is_worker_process
from ._core.processes import Workers
from ._core.runs.queues import run_queues_of
from ._ops.cli.output import DeclaredFailure
from ._core.cluster.node_lease import NodeLease
from ._core.errors import most_similar
from ._core.node.extensions import Extension, OpenEngines, OpenedEngines
from ._core.kernel.authorization import Authorize, OBSERVER, OPERATOR, VIEWER
from ._core.kernel.channels import Channels
from ._core.cluster.clock import ClusterClock
from ._core.kernel.declarations import Declarations, Inventory, checked_function, checked_name
from ._core.effects.error_registry import ErrorRegistry, mark_confidential
from ._core.cluster.members import Announcement, MemberEvent, EventKind, Member, MemberState, members_of
from ._core.cluster.membership.block import MembershipBlock
from ._core.cluster.membership.membership import Membership
from ._core.kernel.operations import Operation, Operations
from ._core.effects.outcomes import AUTO_RETRIED_STATUSES, correct_outcome, withheld
from ._core.cluster.node_requests import NodeRequest, TIMEOUT_S
from ._core.kernel.remote_methods import describe_with, remote_method
from ._core.kernel.requirement import Requirement
from ._core.kernel.runtime import Block, Ports, Runtime
from ._core.kernel.secrets import read_secret
from ._core.kernel.settings.config import Settings, check_address, setting
from ._core.node.connection import connect
from ._core.node.engines import open_engine
from ._core.node.preparation import prepare_engine
from ._core.node.target import load_app
from ._ops.http.api_keys import ApiKeys

# Journals, leases, timers and other building blocks on the Store
from ._core.cluster.maintenance import MaintenanceJob
from ._core.cluster.claims import Claim, Lost
from ._core.storage.commits import EXECUTION_KEYS, erase, items_per_commit, in_parts, joined, piece_bytes
from ._core.storage.contention import Attempts
from ._core.effects.execution import Execution
from ._core.effects.journal import Journal, Owner, PendingCommits, RAW, StepRecord, read_record
from ._core.effects.outages import (
    OUTAGES,
    is_cancelled,
    is_outage,
    is_panic,
    outage_backoff_s,
    retry_during_outage,
)
from ._core.effects.pages import EFFECT, Tries
from ._core.effects.records import Ask, RecordKind, digest_of
from ._core.effects.replay import diverged
from ._core.effects.steps import (
    FinalStep,
    Intent,
    NoEffects,
    PLAIN,
    RecordedStep,
    Step,
    begin_messages,
    called_without_effects,
    current_scope,
    keep_reads,
    recorded,
    recording,
    within_scope,
)
from ._core.effects.supervisor import Again, Done, Failed, RetryPolicy, SUSPECT
from ._core.cluster.leases import StoreLease
from ._core.storage.names import quoted, unquoted
from ._core.cluster.node_lease import NodeLeases
from ._core.cluster.partitions.groups import Groups, Ownership, Unit, Worker
from ._core.cluster.partitions.keys import GroupKeys, MOSTLY_IDLE
from ._core.kernel.rate import Rate, grant_units
from ._core.storage.reading import follow, pages, read_all
from ._core.storage.retention import Retention
from ._core.storage.table import Table
from ._core.cluster.timers import Timers, timer_key

# Code that is not async
from ._core.concurrency.synchronous.blocking import Blocking, Synchronous, blocking, blocking_type
from ._core.concurrency.synchronous.misuse import require_event_loop
from ._core.concurrency.synchronous.plain import as_async, in_thread, is_plain
from ._core.concurrency.synchronous.portal import Portal, has_loop
from ._core.concurrency.synchronous.presence import Presence

# Metrics, logs and traces
from ._core.telemetry.failures import Failures, RECENT_S
from ._core.telemetry.logs import (
    ErrorGroups,
    conceal,
    describe_error,
    logged_as,
    mark_logged,
    redact,
    request_id,
    unexpected,
)
from ._core.telemetry.metrics import Counter, Family, counter, counters, gauge, gauges
from ._core.telemetry.red import Key, Meter, Reading, WorkKind
from ._core.telemetry.tracing import (
    Attributes,
    Span,
    carrier_in,
    child_span,
    current_carrier,
    is_tracing,
    resumed_span,
    trace_ids,
)

# Maps, transactions, runs and own tables
from ._core.locks.coordination import Coordination
from ._core.maps.kinds import Map, declare_map, maps_of
from ._core.maps.batches import in_batches, read_many
from ._core.maps.binding import MapBinding, binding_of
from ._core.maps.catalog import MapCatalog
from ._core.maps.deadlines import deadline_of, without_deadline
from ._core.maps.draft import Draft
from ._core.maps.fencing import commit_fenced, mark_not_applied
from ._core.maps.groups import MemberDraft, NeedsOwnCommit, TransactionGroup
from ._core.maps.prefixes import declarations_prefix, entries_prefix, wrong_map_kind_error
from ._core.maps.staged import Destination, Serialized, Staged
from ._core.maps.transactions import TransactionBinding, Transactional, no_effects
from ._core.schedules.policy import ScheduleRecord, TickRecord, TickStatus
from ._core.schedules.runner import ScheduleRunner
from ._core.schedules.schedule import Schedule
from ._core.sql.connector import (
    Connector,
    Dialect,
    Isolation,
    OwnSql,
    SqlResult,
    Sql,
    DriverErrorKind,
    classify_error,
)
from ._core.sql.outbox import arguments_in, lane_of
from ._core.sql.steps import SqlStep
from ._core.sql.tables import AnyHandle, AnyWorkflow, BaseTables
from ._core.runs.state import Status
from ._core.runs.client import Runs
from ._core.replay.commands import Coro
from ._core.tasks.steps import running_step_key, step_here
from ._core.tasks.updates import Update
from ._core.worker.capacity import THREADS

# Queries, actions and the doctor
from ._ops.doctor.checks import DoctorCheck, DoctorChecks, ENGINE_DOWN, Finding
from ._ops.doctor.diagnosis import Facts, LAG_S, MAX_COUNTED, at_least
from ._ops.admin.maps import MapSummary, maps
from ._ops.admin.metrics import activities_by_node
from ._ops.admin.registry import Cli, Columns, action, find_declared, query
from ._ops.admin.text import counted, listed, moment, span
from ._ops.admin.values import Json, Limit, CliLimit, json_of, shown

# HTTP
from ._ops.http.accepted import AcceptedClient, AcceptedConnections, too_many_connections
from ._ops.http.access import Access, unauthorized
from ._ops.http.app import Gateway, Route
from ._ops.http.config import GatewayConfig
from ._ops.http.exchange import Exchange, JSON, NDJSON, PEER, StreamFormat
from ._ops.html.markup import Markup, element
from ._ops.html.page import Template
from ._ops.http.problems import (
    ArgumentFault,
    BadArguments,
    HttpError,
    Problem,
    ResponseHeaders,
    STATUSES,
    coterie_problem,
    http_problem,
    internal_problem,
)
from ._ops.http.request import AsgiMessage, Disconnected, Headers, read_body
from ._ops.http.server import HttpListener
from ._ops.http.tracing import start_span

# The codec
from ._core.codec.defaults import with_explicit_defaults
from ._core.codec.descriptions import (
    Choice,
    LISTS,
    Portable,
    TYPE_KEY,
    decodable,
    fields_of,
    fingerprint,
    is_model,
    parts,
    portable_type,
)
from ._core.codec.immutable import is_immutable
from ._core.codec.losses import loss_check
from ._core.codec.payloads import PLAIN_PAYLOADS, PayloadHook, UndecodablePayload
from ._core.codec.records import record_decoder
from ._core.codec.unknown import Find, field_finder
from ._core.codec.values import (
    Buffer,
    Codec,
    ENCODER,
    UNENCODABLE,
    UNREADABLE,
    codec_for,
    encode_hook,
    encoder_for,
    received_hook,
    refuse_loss,
    type_name,
)
from ._core.codec.versions import canonical, canonical_digest, fields_with_defaults

# The ports, and what both sides of them use
from ._core.codec.annotations import signature_of, unaliased, with_types
from ._core.concurrency.background import (
    Background,
    Work,
    backoff_s,
    cancel_and_wait,
    collect,
    ignore_error,
    wait_at_most,
)
from ._core.ports.bindings import Bindings
from ._core.ports.clock import Clock
from ._core.ports.context import (
    CURRENT,
    Call,
    Caller,
    Metadata,
    bound,
    context_of,
    current,
    enter,
    leave,
    trace_in,
)
from ._core.ports.engine import Engine, EngineDescriptor, Guarantees, mask_url
from ._core.ports.entropy import Entropy
from ._core.ports.external import (
    ESCAPE,
    ExternalTopic,
    GroupMember,
    HasGroups,
    Rebalance,
    TOMBSTONE,
    as_bytes,
    as_text,
)
from ._core.concurrency.forks import keep_from_children, keep_transport_from_children, return_to_children
from ._core.ports.guarantees import Consistency, SharingScope
from ._core.ports.log import (
    Bounds,
    Log,
    LogGuarantees,
    Record,
    Segment,
    Stored,
    clamp_offset,
    no_partition,
    validate_limit,
    validate_partition,
    validate_records,
)
from ._core.ports.participant import Branch, Participant, SqlConnection, is_host
from ._core.ports.queue import ExternalQueue, QueueMessage
from ._core.ranges import (
    Count,
    DAY_S,
    StringPattern,
    Range,
    Timeout,
    check_choice,
    check_fields,
    check_known,
    field_rules,
)
from ._core.telemetry.repeats import LogRateLimiter
from ._core.ports.rows import Row, Rows
from ._core.concurrency.stepping import within
from ._core.ports.store import (
    ABSENT,
    Change,
    ChangeBatch,
    Check,
    Commit,
    Entry,
    Fence,
    KeyRange,
    Page,
    Put,
    Store,
    StoreGuarantees,
    Watch,
    validate_commit,
    validate_key,
    version_of,
)
from ._core.system.clock import SystemClock
from ._core.system.entropy import SystemEntropy
from ._core.concurrency.threads import ATTEMPT_THREADS, AttemptThreads, Threads, run_in_own_thread
from ._core.ports.tls import strict_tls
from ._core.ports.usage import Usage, queues_of
from ._core.ports.wire import Channel, Failure, Handlers, Link, Request

# Parts of engines
from ._core.engines import find_engine, keeps_events, load_reference
from ._core.engines.common.batching import Batcher
from ._core.engines.common.commits import GRACE_S, RECONNECT_S, lease_lost
from ._core.engines.common.feed import Feed, FeedWatch
from ._core.engines.common.log import BaseLog
from ._core.engines.common.shared import engine_closed, fail
from ._core.engines.common.store import BaseStore
from ._core.engines.common.urls import as_fields, options_of, split_url
from ._core.engines.common.waiters import Waiters

if TYPE_CHECKING:
    # Commands
    from ._ops.cli.api_keys import Roles, checked_roles
    from ._ops.cli.generator import File, Generated, CliProgram, Terminal, command, confirm, view
    from ._ops.cli.main import main
    from ._ops.cli.options import as_json, connected, no_node, read_json, run_async
    from ._ops.cli.output import (
        Cell,
        OutputRow,
        echo,
        json_line,
        note,
        on_terminal,
        pick,
        print_json,
        print_line,
        print_rows,
        print_table,
        visible,
    )

# isort: on

__all__ = [
    "ABSENT",
    "ATTEMPT_THREADS",
    "AUTO_RETRIED_STATUSES",
    "CURRENT",
    "DAY_S",
    "EFFECT",
    "ENCODER",
    "ENGINE_DOWN",
    "ESCAPE",
    "EXECUTION_KEYS",
    "GRACE_S",
    "JSON",
    "LAG_S",
    "LISTS",
    "MAX_COUNTED",
    "MOSTLY_IDLE",
    "NDJSON",
    "OBSERVER",
    "OPERATOR",
    "OUTAGES",
    "PEER",
    "PLAIN",
    "PLAIN_PAYLOADS",
    "RAW",
    "RECENT_S",
    "RECONNECT_S",
    "STATUSES",
    "SUSPECT",
    "THREADS",
    "TIMEOUT_S",
    "TOMBSTONE",
    "TYPE_KEY",
    "UNENCODABLE",
    "UNREADABLE",
    "VIEWER",
    "WORKERS",
    "AcceptedClient",
    "AcceptedConnections",
    "Access",
    "Again",
    "Announcement",
    "AnyHandle",
    "AnyWorkflow",
    "ApiKeys",
    "ArgumentFault",
    "AsgiMessage",
    "Ask",
    "AttemptThreads",
    "Attempts",
    "Attributes",
    "Authorize",
    "Background",
    "BadArguments",
    "BaseLog",
    "BaseStore",
    "BaseTables",
    "Batcher",
    "Bindings",
    "Block",
    "Blocking",
    "Bounds",
    "Branch",
    "Buffer",
    "Call",
    "Caller",
    "Cell",
    "Change",
    "ChangeBatch",
    "Channel",
    "Channels",
    "Check",
    "Choice",
    "Claim",
    "Cli",
    "CliLimit",
    "CliProgram",
    "Clock",
    "ClusterClock",
    "Codec",
    "Columns",
    "Commit",
    "Connector",
    "Consistency",
    "Coordination",
    "Coro",
    "Count",
    "Counter",
    "Declarations",
    "DeclaredFailure",
    "Destination",
    "Dialect",
    "Disconnected",
    "DoctorCheck",
    "DoctorChecks",
    "Done",
    "Draft",
    "DriverErrorKind",
    "Engine",
    "EngineDescriptor",
    "Entropy",
    "Entry",
    "ErrorGroups",
    "ErrorRegistry",
    "EventKind",
    "Exchange",
    "Execution",
    "Extension",
    "ExternalQueue",
    "ExternalTopic",
    "Facts",
    "Failed",
    "Failure",
    "Failures",
    "Family",
    "Feed",
    "FeedWatch",
    "Fence",
    "File",
    "FinalError",
    "FinalStep",
    "Find",
    "Finding",
    "Gateway",
    "GatewayConfig",
    "Generated",
    "GroupKeys",
    "GroupMember",
    "Groups",
    "Guarantees",
    "Handlers",
    "HasGroups",
    "Headers",
    "HttpError",
    "HttpListener",
    "ImplicitQueues",
    "Intent",
    "Inventory",
    "Isolation",
    "Job",
    "Journal",
    "Json",
    "Key",
    "KeyRange",
    "Limit",
    "Link",
    "Log",
    "LogGuarantees",
    "LogRateLimiter",
    "Lost",
    "MaintenanceJob",
    "Map",
    "MapBinding",
    "MapCatalog",
    "MapSummary",
    "Markup",
    "Member",
    "MemberDraft",
    "MemberEvent",
    "MemberState",
    "Membership",
    "MembershipBlock",
    "Metadata",
    "Meter",
    "NeedsOwnCommit",
    "NoEffects",
    "NodeLease",
    "NodeLeases",
    "NodeRequest",
    "OpenEngines",
    "OpenedEngines",
    "Operation",
    "Operations",
    "OutputRow",
    "OwnSql",
    "Owner",
    "Ownership",
    "Page",
    "Participant",
    "PayloadHook",
    "PendingCommits",
    "Portable",
    "Portal",
    "Ports",
    "Presence",
    "Problem",
    "Put",
    "QueueMessage",
    "Range",
    "Rate",
    "Reading",
    "Rebalance",
    "RecentCount",
    "Record",
    "RecordKind",
    "RecordedStep",
    "Request",
    "Requirement",
    "ResponseHeaders",
    "Retention",
    "RetryPolicy",
    "Roles",
    "Route",
    "Row",
    "Rows",
    "Runs",
    "Runtime",
    "Schedule",
    "ScheduleRecord",
    "ScheduleRunner",
    "Segment",
    "Serialized",
    "Settings",
    "SharingScope",
    "Span",
    "Sql",
    "SqlConnection",
    "SqlResult",
    "SqlStep",
    "Staged",
    "Start",
    "Status",
    "Step",
    "StepRecord",
    "Store",
    "StoreGuarantees",
    "StoreLease",
    "Stored",
    "StreamFormat",
    "StringPattern",
    "Synchronous",
    "SystemClock",
    "SystemEntropy",
    "Table",
    "Template",
    "Terminal",
    "Threads",
    "TickRecord",
    "TickStatus",
    "Timeout",
    "Timers",
    "TransactionBinding",
    "TransactionGroup",
    "Transactional",
    "Tries",
    "UndecodablePayload",
    "Unit",
    "Update",
    "Usage",
    "Waiters",
    "Watch",
    "Work",
    "WorkKind",
    "Worker",
    "Workers",
    "action",
    "activities_by_node",
    "apply_row",
    "arguments_in",
    "as_async",
    "as_bytes",
    "as_fields",
    "as_json",
    "as_text",
    "ask_node",
    "at_least",
    "backoff_s",
    "begin_messages",
    "binding_of",
    "blocking",
    "blocking_type",
    "bound",
    "called_without_effects",
    "cancel_and_wait",
    "canonical",
    "canonical_digest",
    "carrier_in",
    "check_address",
    "check_choice",
    "check_fields",
    "check_known",
    "checked_function",
    "checked_name",
    "checked_roles",
    "child_span",
    "clamp_offset",
    "classify_error",
    "codec_for",
    "collect",
    "command",
    "commit_fenced",
    "conceal",
    "confirm",
    "connect",
    "connected",
    "context_of",
    "correct_outcome",
    "coterie_problem",
    "counted",
    "counter",
    "counters",
    "current",
    "current_carrier",
    "current_scope",
    "deadline_of",
    "declarations_prefix",
    "declare_map",
    "decodable",
    "describe_error",
    "describe_with",
    "digest_of",
    "diverged",
    "echo",
    "element",
    "encode_hook",
    "encode_result",
    "encoder_for",
    "engine_closed",
    "enter",
    "entries_prefix",
    "erase",
    "error_of_code",
    "fail",
    "field_finder",
    "field_rules",
    "fields_of",
    "fields_with_defaults",
    "find_declared",
    "find_engine",
    "fingerprint",
    "follow",
    "gauge",
    "gauges",
    "grant_units",
    "has_loop",
    "http_problem",
    "ignore_error",
    "in_batches",
    "in_parts",
    "in_thread",
    "internal_problem",
    "is_cancelled",
    "is_host",
    "is_immutable",
    "is_in_body",
    "is_model",
    "is_outage",
    "is_panic",
    "is_plain",
    "is_tracing",
    "is_worker_process",
    "items_per_commit",
    "joined",
    "json_line",
    "json_of",
    "keep_from_children",
    "keep_reads",
    "keep_transport_from_children",
    "keeps_events",
    "lane_of",
    "lease_lost",
    "leave",
    "list_runs",
    "listed",
    "load_app",
    "load_reference",
    "logged_as",
    "loss_check",
    "main",
    "maps",
    "maps_of",
    "mark_confidential",
    "mark_logged",
    "mark_not_applied",
    "mask_url",
    "members_of",
    "moment",
    "most_similar",
    "no_effects",
    "no_node",
    "no_partition",
    "note",
    "of_start",
    "on_terminal",
    "open_engine",
    "options_of",
    "outage_backoff_s",
    "pages",
    "parts",
    "pick",
    "piece_bytes",
    "portable_type",
    "prepare_engine",
    "print_json",
    "print_line",
    "print_rows",
    "print_table",
    "query",
    "queues_of",
    "quoted",
    "read_all",
    "read_body",
    "read_json",
    "read_many",
    "read_record",
    "read_secret",
    "received_hook",
    "record_decoder",
    "recorded",
    "recording",
    "redact",
    "refuse_loss",
    "remote_method",
    "request_id",
    "require_event_loop",
    "result_codec",
    "resumed_span",
    "retry_during_outage",
    "return_to_children",
    "run_async",
    "run_in_own_thread",
    "run_queues_of",
    "running_step_key",
    "schedules",
    "setting",
    "show_run",
    "shown",
    "signature_of",
    "span",
    "split_url",
    "start_span",
    "step_here",
    "strict_tls",
    "timer_key",
    "too_many_connections",
    "trace_ids",
    "trace_in",
    "type_name",
    "unaliased",
    "unauthorized",
    "unexpected",
    "unquoted",
    "validate_commit",
    "validate_key",
    "validate_limit",
    "validate_partition",
    "validate_records",
    "version_of",
    "view",
    "visible",
    "wait_at_most",
    "with_explicit_defaults",
    "with_types",
    "withheld",
    "within",
    "within_scope",
    "without_deadline",
    "worker_step",
    "wrong_map_kind_error",
]

_COMMAND_MODULES = ("api_keys", "generator", "main", "options", "output")


def __getattr__(name: str) -> object:
    """Import the helpers of commands when they are first used, so that a node need not load click."""
    if name in __all__:
        for each in _COMMAND_MODULES:
            module = import_module(f"._ops.cli.{each}", __package__)
            if name in module.__all__:
                return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
