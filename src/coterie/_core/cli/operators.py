"""The operators' commands as a tree: one for each entry of the admin registry, and the handwritten ones."""

from __future__ import annotations

import functools

import click

from ..gateway.admin.registry import endpoints
from coterie.actors import cli as actors
from . import api_keys, config, data, doctor, errors, key, locks, maps, schedules, status, workflows
from coterie.services.cli import call, envoy, proto
from coterie.access import cli as can
from coterie.two_phase import cli as in_doubt
from coterie.ledger import cli as ledger
from coterie.replicated import cli as replicas
from coterie.events import cli as topics
from coterie.testing.cli import workflow_replays
from .generator import Generated, generate
from .options import Group, ListGroup, epilog

__all__ = ["commands"]

_MODULES = (
    *(actors, api_keys, call, can, config, data, doctor, envoy, errors, in_doubt, key),
    *(ledger, locks, maps, proto, replicas, schedules, status, topics),
    *(workflow_replays, workflows),
)
_GROUPS = {
    "actors": "Show where actors live, which are hot, and their reminders.",
    "config": "Show the settings of a node.",
    "data": "Move the data of an app to another engine.\n\n"
    "That is its runs, schedules and maps, the replies of idempotent "
    "calls, and topics. Eventual and causal maps come with the changes that the nodes have delivered to the "
    "engine. Locks and memberships end with the nodes that hold them.",
    "data in-doubt": "Show the transactions over several databases that have yet to end.",
    "ledger": "Show ledgers, prove an event, and check that nothing was rewritten.",
    "locks": "Show who holds and waits for locks, and take one away by force.",
    "logs": "Show the errors of all nodes, and change what they log.",
    "maps": "Read, write and watch the entries of maps, and show their copies.\n\n"
    "Values are JSON of the map's type. Eventual and causal maps need a running node and have no versions.",
    "schedules": "Show what is scheduled, pause it, and start runs for past ticks.",
    "security": "Manage keys and logins, and explain permissions.",
    "security api-keys": "Create, list and revoke the keys with which programs call over HTTP.\n\n"
    "Nodes accept them if coterie.toml has api_keys = true in [gateway].",
    "services": "Call services, show their circuit breakers, and describe them for gRPC and Envoy.",
    "topics": "Show the lag of groups; follow, publish and replay events; resolve dead letters.",
    "topics dead-letters": "Show, replay or drop the events that groups have given up.",
    "workflows": "Show the runs of tasks and workflows, and cancel, resume or retry them.\n\n"
    "The commands that change runs take names of runs, or a filter.",
}


@functools.cache
def commands() -> dict[str, click.Command]:
    """Return the commands and groups that follow `coterie`."""
    drawn = (each for module in _MODULES for each in vars(module).values() if isinstance(each, Generated))
    found: dict[str, click.Command] = {each.words: each for each in drawn}
    for endpoint in endpoints().values():
        # A query with neither a table nor a view only serves the console.
        if endpoint.words not in found and (endpoint.acts or endpoint.table):
            found[endpoint.words] = generate(endpoint)
    for words in sorted(_GROUPS, reverse=True):  # The inner ones first.
        below = [found.pop(each) for each in sorted(found) if each.rpartition(" ")[0] == words]
        found[words] = _group(words, below)
    return found


def _group(words: str, below: list[click.Command]) -> click.Group:
    """Return a group, with the first example of each of its commands."""
    name, text = words.rpartition(" ")[2], _GROUPS[words]
    examples = epilog(*(line.strip() for each in below for line in str(each.epilog).splitlines()[1:2]))
    if all(each.name != "list" for each in below):
        return Group(name, below, help=text, epilog=examples)
    text += f"\n\n`coterie {words} TARGET` is short for `coterie {words} list TARGET`."
    return ListGroup(name, below, help=text, epilog=examples)
