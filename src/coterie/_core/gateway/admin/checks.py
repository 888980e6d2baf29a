"""The checks of `coterie doctor`: how urgent each finding is, what follows from it, and what helps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

__all__ = ["CHECKS", "EXPLAINS", "Area", "Check", "Urgency"]

Urgency = Literal["critical", "warning", "healing"]
"""Act now; act soon; nothing to do."""
Area = Literal[
    "nodes",
    "engine",
    "security",
    "services",
    "state",
    "maps",
    "actors",
    "locks",
    "schedules",
    "workflows",
    "topics",
    "errors",
]


class Check(NamedTuple):
    """What all findings of one kind share. In `command`, `{0}` is the finding's first subject."""

    urgency: Urgency
    area: Area
    command: str
    consequence: str


_READS_ARE_FINAL = (
    "What the code has read before its last effect is final: if it raises to wait until that changes, it "
    "waits for ever. Let it check before it acts."
)

CHECKS: Mapping[str, Check] = {
    "engine_full": Check(
        "critical", "engine", "coterie logs errors TARGET",
        "Writes fail until it has room again. Nothing that it has acknowledged is lost. Free some, or raise "
        "the server's limit.",
    ),
    "engine_locked": Check(
        "critical", "engine", "coterie logs errors TARGET",
        "Whatever needs that table fails until the lock is gone. Wait for the VACUUM FULL or the migration "
        "that holds it, or end that with pg_terminate_backend.",
    ),
    "engine_unreachable": Check(
        "critical", "engine", "coterie config TARGET",
        "Reads and writes fail, and nodes lose their locks when their leases expire. Check the engine's "
        "servers and the URL.",
    ),
    "no_nodes": Check(
        "critical", "nodes", "coterie run TARGET",
        "Calls fail, and runs, events and schedules wait. If nodes should be running, check that "
        "--engine names their engine.",
    ),
    "all_silent": Check(
        "critical", "nodes", "coterie status TARGET",
        "Either all nodes hang or have just died, or this machine may not connect to them. Check the "
        "network and your cluster key or certificate.",
    ),
    "crash_loop": Check(
        "critical", "nodes", "coterie status TARGET",
        "Each crash interrupts the calls that the node is answering. Read the end of its log, and check its"
        " memory limit.",
    ),
    "in_doubt": Check(
        "critical", "state", "coterie data in-doubt TARGET",
        "The other databases keep its rows locked until it ends. Make sure that a node runs and can reach "
        "them.",
    ),
    "ledger_alarm": Check(
        "critical", "security", "coterie ledger verify TARGET {0}",
        "Events are still appended, but none gets a receipt. Bring back the right data, or go on under a new "
        "origin: docs/ledger.md says how.",
    ),
    "replica_failing": Check(
        "critical", "maps", "coterie maps copies TARGET",
        "Writes to eventual and causal maps fail there. Once you remove the cause, it "
        "recovers without a restart.",
    ),
    "deadlock": Check(
        "critical", "locks", "coterie locks release TARGET --kind {kind} --token {token} --force {0}",
        "These tasks wait until one of them times out. Releasing one lock frees the others; its holder's "
        "fenced writes are then refused.",
    ),
    "calls_failing": Check(
        "warning", "services", "coterie logs errors TARGET",
        "Their callers get an error that the app does not declare, or no answer in time. The command shows "
        "the line that has raised it, or has waited.",
    ),
    "runs_failing": Check(
        "warning", "workflows", "coterie workflows list TARGET --status=failed --workflow={name}",
        "The app does not declare this error. These runs are undone, and stay failed until you correct the "
        "cause and retry them.",
    ),
    "publishes_failing": Check(
        "warning", "topics", "coterie topics TARGET {0}",
        "The code that publishes gets the error. Events of transactions and steps wait, and are not lost.",
    ),
    "engine_was_away": Check(
        "warning", "engine", "coterie logs errors TARGET",
        "Reads and writes waited or failed meanwhile. Unless it was planned, look at the log of the engine's "
        "servers, and at the network.",
    ),
    "node_flapping": Check(
        "warning", "nodes", "coterie status TARGET",
        "Each time, its work waits or moves to other nodes. Look for a blocked event loop, a machine that "
        "pauses, or a bad network.",
    ),
    "link_flapping": Check(
        "warning", "nodes", "coterie status TARGET",
        "Each time, the calls between them fail. No majority can tell which side is at fault: look at the "
        "network between them.",
    ),
    "engine_slow": Check(
        "warning", "engine", "coterie status TARGET",
        "Each read and write takes that long. Look at the load of the engine's servers, and at the network.",
    ),
    "node_slow": Check(
        "warning", "nodes", "coterie status TARGET",
        "Each call takes that long. If the console shows loop lag, code blocks the node's event loop. "
        "Otherwise look at the network.",
    ),
    "unchecked": Check(
        "warning", "engine", "coterie doctor TARGET",
        "Problems there would not show in this list.",
    ),
    "partition": Check(
        "warning", "nodes", "coterie status TARGET",
        "Calls between them fail or go to other nodes. Check the firewall, --listen and --advertise.",
    ),
    "node_silent": Check(
        "warning", "nodes", "coterie status TARGET",
        "Calls go to the other nodes. If it is dead or paused, they take over its work when its lease "
        "expires.",
    ),
    "node_not_ready": Check(
        "warning", "nodes", "coterie status TARGET",
        "Load balancers send it no requests.",
    ),
    "node_dead": Check(
        "warning", "nodes", "coterie run TARGET --name {name}",
        "The other nodes take over its work, with less capacity to spare. Start it again unless it was "
        "replaced.",
    ),
    "replica_lag": Check(
        "warning", "maps", "coterie maps copies TARGET {0}",
        "Until the engine has these changes, they are lost with that node's disk, and causal sessions that "
        "have seen them wait on other nodes. Check its way to the engine, and keep its disk.",
    ),
    "certificate": Check(
        "warning", "security", "coterie status TARGET",
        "Once it expires, the other nodes refuse this one. Put a new certificate into the node's "
        "certificate directory, and check whatever should renew it.",
    ),
    "ledger_unsealed": Check(
        "warning", "security", "coterie ledger show TARGET",
        "New events get no receipts until a quorum answers. The log of the leading node says which witnesses "
        "fail, and why.",
    ),
    "edge_refused": Check(
        "warning", "maps", "coterie maps edges TARGET",
        "The edge keeps its changes on its own disk, and uploads them once you remove the cause.",
    ),
    "edge_credential": Check(
        "warning", "security", "coterie maps edges TARGET",
        "Without a valid credential it cannot sync, but it keeps its changes. Give it a new API key or "
        "certificate with the same name while you can still reach it.",
    ),
    "parked_workflows": Check(
        "warning", "workflows", "coterie workflows resume TARGET {0}",
        "A parked run neither continues nor undoes its steps until you resume it.",
    ),
    "queue_unserved": Check(
        "warning", "workflows", "coterie run TARGET --queues={queue}",
        "They wait until a node serves their queue. Each running node was started with --queues for others.",
    ),
    "runs_not_taken": Check(
        "warning", "workflows", "coterie workflows show TARGET {0}",
        "They wait until a node has this version of the task or workflow, accepts their arguments and has "
        "room. Start one that does, or cancel them.",
    ),
    "queue_stalled": Check(
        "warning", "workflows", "coterie workflows queues TARGET",
        "The runs that hold its places hang, sleep or are very long. Cancel them, or give it more places.",
    ),
    "backlog": Check(
        "warning", "workflows", "coterie workflows queues TARGET",
        "Tasks arrive faster than they end. Add nodes, raise `threads` or `workers`, or move bulk work into "
        "a queue of its own.",
    ),
    "outbox_stalled": Check(
        "warning", "workflows", "coterie logs errors TARGET",
        "Starts, events and signals wait in your database, and none is lost. One node moves them: make sure "
        "that nodes run and reach it, and that no open transaction has locked coterie_outbox.",
    ),
    "outbox_stuck": Check(
        "warning", "workflows", "DELETE FROM coterie_outbox WHERE id = {0};",
        "It holds up the later rows for the same run or key, and is tried again and again. Remove the cause, "
        "or give the row up with this SQL in your database.",
    ),
    "parked_ticks": Check(
        "warning", "schedules", "coterie schedules unpark TARGET {0} {tick}",
        "A parked tick has had some of its effects, and stays half done until you resume, restart or end it.",
    ),
    "dead_letters": Check(
        "warning", "topics", "coterie topics dead-letters show TARGET {0}",
        "These events stay unhandled until you replay them. Other events are not held up.",
    ),
    "actor_parked": Check(
        "warning", "actors", "coterie actors resume-reminder TARGET {0} {1} {2}",
        "It waits for you, and after an effect its actor refuses all calls. Correct the cause and resume it. "
        "--restart repeats its effects, and cancel-reminder ends it.",
    ),
    "actor_waiting": Check(
        "warning", "actors", "coterie actors reminders TARGET --failing {0}",
        f"The actor handles nothing else meanwhile. {_READS_ARE_FINAL}",
    ),
    "handler_waiting": Check(
        "warning", "topics", "coterie topics TARGET {0}",
        f"Later events of the same key wait too. {_READS_ARE_FINAL}",
    ),
    "reminders_failing": Check(
        "warning", "actors", "coterie actors reminders TARGET --failing",
        "They are retried, and parked when their attempts are used up. Outages do not count.",
    ),
    "hot_actor": Check(
        "warning", "actors", "coterie actors TARGET",
        "An actor handles one message at a time, so more nodes do not help. Spread its work over more keys.",
    ),
    "lag": Check(
        "warning", "topics", "coterie topics TARGET {0}",
        "Its events take effect late, and are lost if retention deletes them first. Look for a failing or "
        "slow handler.",
    ),
    "schedule_failed": Check(
        "warning", "schedules", "coterie schedules TARGET {0}",
        "That run is not repeated. The schedule continues with its next tick.",
    ),
    "retry_budget": Check(
        "warning", "services", "coterie status TARGET",
        "So many calls failed in the last 5 minutes that some were not retried, and their callers got the "
        "error.",
    ),
    "overload": Check(
        "warning", "services", "coterie status TARGET",
        "In the last 5 minutes, callers had to try another node or got an error. Add nodes, or raise the "
        "limit.",
    ),
    "lock_held": Check(
        "warning", "locks", "coterie locks release TARGET --kind {kind} --token {token} --force {0}",
        "Its holder may hang. If you release the lock, the holder's fenced writes are refused, but it may "
        "keep running.",
    ),
    "errors": Check(
        "warning", "errors", "coterie logs errors TARGET {0}",
        "The calls or tasks that ran into them have probably failed.",
    ),
    "clocks_apart": Check(
        "warning", "nodes", "timedatectl status",
        "Schedules and timers fire early or late, and valid tokens or certificates may be refused. Check "
        "time synchronization on both hosts.",
    ),
    "engine_without_sync": Check(
        "warning", "engine", "coterie config TARGET",
        "Acknowledged writes may vanish, and effects may then happen twice. docs/engines.md names the "
        "setting that turns syncing on.",
    ),
    "store_outgrown": Check(
        "warning", "engine", "coterie data copy TARGET postgresql://HOST/DATABASE",
        "Scans, watches and the ends of leases get slower with each key. Move to PostgreSQL: stop the nodes, "
        "and copy the data.",
    ),
    "mixed_versions": Check(
        "warning", "nodes", "coterie status TARGET --json",
        "An upgrade seems to be stuck. Finish it or roll it back before you begin the next one.",
    ),
    "logs_dropped": Check(
        "warning", "errors", "coterie logs level TARGET",
        "The log has gaps, because whatever reads standard error is too slow. Calls are not delayed, and "
        "errors are still counted.",
    ),
    "breaker_open": Check(
        "healing", "services", "coterie services breakers TARGET",
        "Calls go to other nodes or fail at once. The breaker closes when trial calls succeed.",
    ),
    "node_suspected": Check(
        "healing", "nodes", "coterie status TARGET",
        "It gets fewer calls until it answers heartbeats in time. A blocked event loop is a common cause.",
    ),
    "node_restarted": Check(
        "healing", "nodes", "coterie status TARGET",
        "The calls that it was answering were interrupted. Its log may say why.",
    ),
}  # fmt: skip
"""The most urgent first."""

_POLICIES = {"retry_budget", "overload", "breaker_open"}
_CALLS = {"calls_failing", *_POLICIES}
_WORK = {"runs_failing", "publishes_failing", *_CALLS}
_WAITING = {"runs_not_taken", "queue_stalled", "backlog", "lag"}
_WITHOUT_ENGINE = {
    *("engine_was_away", "unchecked", "no_nodes", "node_not_ready", "node_restarted"),
    *("node_flapping", "outbox_stalled", "handler_waiting", "actor_waiting", *_WAITING, *_WORK),
}
EXPLAINS: Mapping[str, set[str]] = {
    "engine_full": {"engine_unreachable", *_WITHOUT_ENGINE},
    "engine_locked": {"engine_unreachable", *_WITHOUT_ENGINE},
    "engine_unreachable": _WITHOUT_ENGINE,
    "engine_was_away": {"node_flapping", "node_restarted", *_WORK},
    "no_nodes": _WAITING,
    "node_silent": _CALLS,
    "partition": _CALLS,
    "crash_loop": {"calls_failing"},
    "node_flapping": _CALLS,
    "link_flapping": _CALLS,
    "node_dead": {"calls_failing"},
    "node_restarted": {"calls_failing"},
    "engine_slow": _WORK,
    "node_slow": _CALLS,
    "calls_failing": _POLICIES,
}
"""The checks whose findings may be symptoms of each of these. A deeper cause comes first."""
