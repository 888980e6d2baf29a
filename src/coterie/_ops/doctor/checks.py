"""The checks of `coterie doctor`, with the urgency, consequence and remedy of each kind of finding."""

from shlex import quote
from typing import Literal, NamedTuple
from urllib.parse import quote_plus

import msgspec

from coterie._core.effects.stalls import StalledWork
from coterie._core.telemetry.logs import redact

Urgency = Literal["critical", "warning", "healing"]
"""`critical`: act now. `warning`: act soon. `healing`: no action is needed."""


class DoctorCheck(NamedTuple):
    """The properties that all findings of one kind share."""

    urgency: Urgency
    area: str
    """The console page that shows more detail."""
    command: str
    """The suggested command. `{0}` is replaced by the finding's first subject."""
    consequence: str
    causes: tuple[str, ...] = ()
    """The checks that may be this check's root cause. An explained finding is shown as a symptom."""
    failures: tuple[str, str] | None = None
    """For a check on `Facts.failing`: the kind of failure, and a phrase for it such as `runs of`."""
    is_noisy: bool = False
    """Whether a few `failures` are normal and should not be reported."""
    logger: str = ""
    """The logger whose exceptions this check covers, so that they are not reported twice."""
    link: str = ""
    """The address in the console, with `{0}` as in `command`. By default, the first subject in `area`."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One problem that the doctor has found."""

    check: str
    urgency: Urgency
    area: str
    summary: str
    consequence: str
    command: str
    """The suggested command. Its first `TARGET` is a placeholder for the application."""
    subjects: tuple[str, ...]
    """The nodes, runs, lock, schedule or error groups that the finding is about."""
    symptoms: tuple[Finding, ...] = ()
    """The other findings that this finding explains."""
    link: str = ""
    """The address in the console that shows more, unless that is the first subject on the page of `area`."""


class DoctorChecks(dict[str, DoctorCheck]):
    """A mapping from names to checks, the most urgent check first."""

    def finding(self, check: str, summary: str, *subjects: str, **words: object) -> Finding:
        """Return a finding of `check`. `subjects` and `words` fill in its command, quoted for a shell."""
        known = self[check]
        return Finding(
            check=check,
            urgency=known.urgency,
            area=known.area,
            summary=redact(summary, 600).rstrip(".") + ".",
            consequence=known.consequence,
            command=known.command.format(
                *_arguments(subjects), **{k: quote(str(v)) for k, v in words.items()}
            ),
            subjects=subjects,
            link=known.link.format(*map(quote_plus, subjects)),
        )


_LINKS = {"runs": "runs?run={}", "topics": "topics?topic={}", "actors": "actors?type={}"}
"""By the first word of a command, the address in the console that shows its last argument."""


def pointing_to(work: StalledWork, finding: Finding) -> Finding:
    """Return a finding with the command and the link that show `work`."""
    link = _LINKS.get(work.command[0], "errors").format(quote_plus(work.command[-1]))
    return msgspec.structs.replace(finding, command=_command_of(work.command), link=link)


def _command_of(arguments: tuple[str, ...]) -> str:
    """Return the `coterie` command with these arguments. Its options must come before `TARGET`."""
    target = arguments.index("TARGET") + 1
    return " ".join(("coterie", *arguments[:target], *_arguments(arguments[target:])))


def _arguments(names: tuple[str, ...]) -> list[str]:
    """Shell-quote a command's final arguments, so that an untrusted name cannot become an option."""
    first = next((place for place, name in enumerate(names) if name.startswith("-")), None)
    return [f"-- {quote(name)}" if place == first else quote(name) for place, name in enumerate(names)]


ENGINE_DOWN = ("engine_full", "engine_locked", "engine_unreachable")
"""The checks that can explain the failure of anything that needs the engine."""
_WAITING = (*ENGINE_DOWN, "no_nodes", "blocking_transaction")

CHECKS = DoctorChecks({
    "engine_full": DoctorCheck(
        "critical", "engine", "coterie logs errors TARGET",
        "Writes fail until the engine has free space again. No acknowledged write is lost. Free some "
        "space, or raise the server's limit.",
    ),
    "engine_locked": DoctorCheck(
        "critical", "engine", "coterie logs errors TARGET",
        "Operations on that table fail until the lock is released. Wait for the VACUUM FULL or the "
        "migration that holds it, or end its session with pg_terminate_backend.",
    ),
    "engine_unreachable": DoctorCheck(
        "critical", "engine", "coterie config TARGET",
        "Reads and writes fail, and nodes lose their locks when their leases expire. Check the engine's "
        "servers and the URL.",
        causes=("engine_full", "engine_locked"),
    ),
    "no_nodes": DoctorCheck(
        "critical", "nodes", "coterie run TARGET",
        "Calls fail, and runs and schedules wait. If nodes should be running, check that "
        "--engine names their engine.",
        causes=ENGINE_DOWN,
    ),
    "all_silent": DoctorCheck(
        "critical", "nodes", "coterie status TARGET",
        "Either all nodes hang or have just died, or this machine may not query them. Check that your "
        "login may write to the engine and, for peers, your cluster key or certificate.",
    ),
    "crash_loop": DoctorCheck(
        "critical", "nodes", "coterie status TARGET",
        "Each crash interrupts the calls that the node is answering. Read the end of its log, and check its"
        " memory limit.",
    ),
    "deadlock": DoctorCheck(
        "critical", "locks", "coterie locks release TARGET --kind {kind} --token {token} --force {0}",
        "These tasks wait until one of them times out. Releasing one lock frees the others; its holder's "
        "fenced writes are then refused.",
    ),
    "blocking_transaction": DoctorCheck(
        "critical", "engine", "SELECT pg_terminate_backend({0});",
        "Each statement that waits holds a connection, and often a thread, until other work has none. End "
        "that transaction, or end its session with this SQL in that database.",
    ),
    "threads_hung": DoctorCheck(
        "critical", "nodes", "coterie runs list TARGET --status=running",
        "Such a node runs no plain code. If another node can, that gets its partitions and new runs. Fix "
        "what the code waits for, or kill and restart the node. More nodes would only hang too.",
        causes=("blocking_transaction",),
    ),
    "queue_hung": DoctorCheck(
        "critical", "workflows", "coterie runs show TARGET {0}",
        "The runs behind it wait until it ends. The command says where it hangs, and how to end it.",
        causes=("blocking_transaction",),
    ),
    "code_hangs": DoctorCheck(
        "warning", "workflows", "coterie runs show TARGET RUN",
        "Nothing ends this wait. Give the call at that place a timeout. If the work may take this long, "
        "declare a `timeout_s` that allows it.",
        causes=(*ENGINE_DOWN, "blocking_transaction"),
    ),
    "schedule_blocked": DoctorCheck(
        "warning", "schedules", "coterie runs show TARGET {0}",
        "The schedule starts nothing until that run ends. Once it counts as hung, its page says where it is.",
        link="runs?run={0}",
    ),
    "runs_failing": DoctorCheck(
        "warning", "workflows", "coterie runs count TARGET --status=failed --task={name}",
        "These runs stay failed. The command groups them by error, and says what you can do.",
        causes=(*ENGINE_DOWN, "engine_was_away", "engine_slow"),
        failures=("workflow", "runs of"), logger="coterie.workflows", link="runs?status=failed&task={0}",
    ),
    "runs_unresolved": DoctorCheck(
        "warning", "workflows", "coterie runs count TARGET --status=failed --task={name}",
        "Their work was never done. Retry them with `coterie runs retry`, or give them up with "
        "`coterie runs delete`.",
        link="runs?status=failed&task={0}",
    ),
    "long_history": DoctorCheck(
        "warning", "workflows", "coterie runs show TARGET {0}",
        "Each replay takes longer, and at the limit the run is parked. Let the workflow call "
        "`continue_as_new`, or raise the setting `history_records` or `history_mb`.",
    ),
    "inputs_failing": DoctorCheck(
        "warning", "workflows", "coterie runs batches TARGET",
        "Inputs in those chunks have failed with an error that the app does not declare. The batch continues "
        "without them: correct the cause, and map them again.",
        causes=(*ENGINE_DOWN, "engine_was_away", "engine_slow"),
        failures=("batch", "chunks of a batch of"), logger="coterie.workflows", link="runs?task={0}",
    ),
    "engine_was_away": DoctorCheck(
        "warning", "engine", "coterie logs errors TARGET",
        "Reads and writes waited or failed meanwhile. Unless it was planned, look at the log of the engine's "
        "servers, and at the network.",
        causes=ENGINE_DOWN,
    ),
    "node_flapping": DoctorCheck(
        "warning", "nodes", "coterie status TARGET",
        "Each time, its work waits or moves to other nodes. Look for a blocked event loop, a machine that "
        "pauses, or a bad network.",
        causes=(*ENGINE_DOWN, "engine_was_away"),
    ),
    "link_flapping": DoctorCheck(
        "warning", "nodes", "coterie status TARGET",
        "Each time, the calls between them fail. There are too few nodes to tell which side is at fault. "
        "Look at the network between them.",
    ),
    "engine_slow": DoctorCheck(
        "warning", "engine", "coterie status TARGET",
        "This latency delays every read and write. Look at the load of the engine's servers, and at the "
        "network.",
    ),
    "node_slow": DoctorCheck(
        "warning", "nodes", "coterie status TARGET",
        "This latency delays every call. If the console shows loop lag, code blocks the node's event loop. "
        "Otherwise look at the network.",
    ),
    "unchecked": DoctorCheck(
        "warning", "engine", "coterie doctor TARGET",
        "This report may be incomplete.",
        causes=ENGINE_DOWN,
    ),
    "partition": DoctorCheck(
        "warning", "nodes", "coterie status TARGET",
        "Calls between them fail or go to other nodes. Check the firewall, --listen and --advertise.",
    ),
    "node_silent": DoctorCheck(
        "warning", "nodes", "coterie status TARGET",
        "Calls go to the other nodes. If it is dead or paused, they take over its work, by default "
        "within 30 s.",
    ),
    "worker_silent": DoctorCheck(
        "warning", "workflows", "celery worker",
        "Its main process hangs, so the tasks that it has taken wait. Kill it, and start it again.",
        link="workers",
    ),
    "node_not_ready": DoctorCheck(
        "warning", "nodes", "coterie status TARGET",
        "Load balancers send it no requests.",
        causes=ENGINE_DOWN,
    ),
    "node_dead": DoctorCheck(
        "warning", "nodes", "coterie run TARGET --name {name}",
        "The other nodes take over its work, with less capacity to spare. Start it again unless it was "
        "replaced.",
    ),
    "certificate": DoctorCheck(
        "warning", "security", "coterie status TARGET",
        "Once it expires, the other nodes refuse this one. Put a new certificate into the node's "
        "certificate directory, and check whatever should renew it.",
    ),
    "api_key_expires": DoctorCheck(
        "warning", "security", "coterie security api-keys create TARGET {0}",
        "An expired key is refused, and the runs of an app that sends it are parked. The command creates a "
        "key with the same name and roles. Give that to the caller, and then revoke the old key.",
    ),
    "parked_workflows": DoctorCheck(
        "warning", "workflows", "coterie runs show TARGET {0}",
        "A parked run neither continues nor undoes its steps until you act. The command says how.",
        link="runs?status=parked",
    ),
    "long_wait": DoctorCheck(
        "warning", "workflows", "coterie runs show TARGET RUN",
        "Retries during an outage do not count as attempts, so this work keeps waiting instead of failing. "
        "Nothing is lost, and it continues once the cause is fixed.",
        causes=_WAITING,
    ),
    "all_paused": DoctorCheck(
        "warning", "workflows", "coterie queues resume TARGET --all",
        "No run begins or continues, and no schedule ticks, until you resume them.",
        link="queues",
    ),
    "queue_paused": DoctorCheck(
        "warning", "workflows", "coterie queues resume TARGET {0}",
        "Its runs wait until you resume it.",
        link="queues",
    ),
    "queue_unserved": DoctorCheck(
        "warning", "workflows", "coterie run TARGET --queues=QUEUE",
        "These runs wait until you start a worker for their queue.",
    ),
    "runs_not_taken": DoctorCheck(
        "warning", "workflows", "coterie runs show TARGET {0}",
        "They wait until a node has this version of the task or workflow, accepts their arguments and has "
        "room. Start such a node, or cancel the runs.",
        causes=_WAITING,
    ),
    "removed_field": DoctorCheck(
        "warning", "workflows",
        "coterie runs retry TARGET --task={name} --status queued --accept-changes",
        "They wait for a node that knows this field. If you have removed it, the command drops it from their "
        "arguments. If a newer release has added it, deploy that release instead.",
    ),
    "queue_stalled": DoctorCheck(
        "warning", "workflows", "coterie queues TARGET",
        "The runs that hold its slots are hanging, sleeping or very slow. Cancel them, or give it more "
        "slots.",
        causes=_WAITING,
    ),
    "queue_full_of_waits": DoctorCheck(
        "warning", "workflows", "coterie queues TARGET",
        "A run keeps its share of `concurrency` while it waits for a signal, a timer or a child. To limit "
        "only the runs that work, declare the queue with `release_while_waiting=True`.",
        causes=_WAITING,
    ),
    "backlog": DoctorCheck(
        "warning", "workflows", "coterie queues TARGET",
        "Tasks arrive faster than they end. Add nodes, raise `threads` or `processes`, or move bulk work "
        "into "
        "a queue of its own.",
        causes=_WAITING,
    ),
    "backlog_growing": DoctorCheck(
        "warning", "workflows", "coterie queues TARGET",
        "Each new run waits longer than the one before. Raise the limits of the queue, add workers, or "
        "start fewer runs.",
        causes=_WAITING,
    ),
    "outbox_stalled": DoctorCheck(
        "warning", "workflows", "coterie logs errors TARGET",
        "New runs and other messages stay in the table coterie_outbox until a node relays them; none is "
        "lost. Check that a node is running and can connect to your database, and that no open transaction "
        "has locked that table.",
        causes=(*ENGINE_DOWN, "blocking_transaction"), link="errors",
    ),
    "outbox_stuck": DoctorCheck(
        "warning", "workflows", "DELETE FROM coterie_outbox WHERE id = {0};",
        "It holds up the later rows for the same run or key, and is retried repeatedly. Remove the cause, "
        "or discard the row with this SQL in your database.",
        link="errors",
    ),
    "parked_ticks": DoctorCheck(
        "warning", "schedules", "coterie schedules unpark TARGET {0} {tick}",
        "Some effects of a parked tick have happened, and it stays half done until you retry or end it.",
    ),
    "schedule_failed": DoctorCheck(
        "warning", "schedules", "coterie schedules TARGET {0}",
        "That run is not repeated. The schedule continues with its next tick.",
        logger="coterie.schedules",
    ),
    "lock_held": DoctorCheck(
        "warning", "locks", "coterie locks release TARGET --kind {kind} --token {token} --force {0}",
        "Its holder may be hanging. If you release the lock, the holder's fenced writes are refused, "
        "but it may keep running.",
    ),
    "errors": DoctorCheck(
        "warning", "errors", "coterie logs errors TARGET {0}",
        "The calls or tasks that raised these errors have probably failed.",
    ),
    "clocks_apart": DoctorCheck(
        "warning", "nodes", "timedatectl status",
        "Valid tokens or certificates may be refused. Except on PostgreSQL, timers may fire late. Check "
        "time synchronization on both hosts.",
    ),
    "engine_without_sync": DoctorCheck(
        "warning", "engine", "coterie config TARGET",
        "Acknowledged writes may vanish, and effects may then happen twice. docs/reference/engines.md "
        "names the "
        "setting that turns syncing on.",
    ),
    "missing_index": DoctorCheck(
        "warning", "engine", "coterie migrate TARGET",
        "Work gets slower with each row. The command builds the index while the nodes go on.",
    ),
    "store_outgrown": DoctorCheck(
        "warning", "engine", "coterie data copy TARGET postgresql://HOST/DATABASE",
        "Scans, watches and lease expiry get slower with each key. Move to PostgreSQL: stop the nodes, "
        "and copy the data.",
    ),
    "engine_nearly_full": DoctorCheck(
        "warning", "engine", "coterie runs count TARGET",
        "At the limit, writes fail. Raise it, delete finished runs and other data, or lower keep_runs_s.",
        causes=("engine_full",),
    ),
    "history_kept": DoctorCheck(
        "warning", "engine", "etcd --auto-compaction-retention=5m",
        "Every write then takes space for ever, until etcd accepts no more. Start each member with this "
        "option. Or, if no program needs more than five minutes of history, add compact=always to the "
        "engine's URL; since etcd 3.6.9, its user must be root for that.",
    ),
    "few_connections": DoctorCheck(
        "warning", "engine", "coterie config TARGET",
        "At the limit, web requests and tasks fail to connect. Lower the workers' concurrency, raise the "
        "limit, or add a pooler. docs/explanations/scale.md gives the connections of each kind of process.",
        causes=("engine_full",),
    ),
    "old_transaction": DoctorCheck(
        "warning", "engine", "coterie doctor TARGET",
        "Until it ends, PostgreSQL keeps the old versions of all rows, so tables grow and tasks start more "
        "slowly. End a process with pg_terminate_backend, or commit or roll back a prepared transaction, and "
        "check again. The setting idle_in_transaction_session_timeout ends forgotten sessions.",
    ),
    "old_replica": DoctorCheck(
        "warning", "engine", "coterie doctor TARGET",
        "With hot_standby_feedback, the primary keeps the old rows that a query on a standby may need, so "
        "tables grow and tasks start more slowly. End the long query on the standby, or repair its "
        "replication. Drop a slot that is no longer needed with pg_drop_replication_slot.",
    ),
    "mixed_versions": DoctorCheck(
        "warning", "nodes", "coterie status TARGET --json",
        "An upgrade seems to be stuck. Finish it or roll it back before you begin the next one.",
    ),
    "logs_dropped": DoctorCheck(
        "warning", "errors", "coterie logs level TARGET",
        "The log has gaps, because whatever reads standard error is too slow. Calls are not delayed, and "
        "errors are still counted.",
        link="errors",
    ),
    "node_suspected": DoctorCheck(
        "healing", "nodes", "coterie status TARGET",
        "It gets fewer calls until it answers heartbeats in time. A blocked event loop is a common cause.",
    ),
    "node_restarted": DoctorCheck(
        "healing", "nodes", "coterie status TARGET",
        "The calls that it was answering were interrupted. Its log may say why.",
        causes=(*ENGINE_DOWN, "engine_was_away"),
    ),
})  # fmt: skip

CAUSES = (
    *ENGINE_DOWN, "engine_was_away", "no_nodes", "blocking_transaction", "node_silent", "partition",
    "crash_loop", "node_flapping", "link_flapping", "node_dead", "node_restarted", "engine_slow",
    "node_slow",
)  # fmt: skip
"""The checks whose findings may explain other findings. More fundamental causes come first."""
