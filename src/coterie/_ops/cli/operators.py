"""Builds the tree of operator commands from the admin queries and actions and the handwritten commands.

The core and each extension list the modules that define their commands. Such a module may also define
`GROUPS`, which maps the name of a command group to its help text.
"""

import functools
import importlib

import click

from coterie._core.node.extensions import Extension

from ..admin.registry import endpoints
from . import (
    api_keys,
    config,
    data,
    doctor,
    errors,
    key,
    locks,
    maps,
    migrate,
    queues,
    run_start,
    runs,
    schedules,
    status,
)
from .extensions import installed_commands
from .generator import Generated, generate
from .options import Group, ListGroup, epilog

_MODULES = (
    api_keys,
    config,
    data,
    doctor,
    errors,
    key,
    locks,
    maps,
    migrate,
    queues,
    run_start,
    runs,
    schedules,
    status,
)
_GROUPS = {
    "config": "Show the settings of a node.",
    "data": "Move the data of an app to another engine.\n\n"
    "This moves all stored data, such as runs, schedules and maps. Locks and memberships end with the "
    "nodes that hold them.",
    "locks": "Show the holders and waiters of locks, and release a lock by force.",
    "logs": "Show the errors of all nodes, and change what they log.",
    "maps": "Read, write and watch the entries of maps.\n\nValues are JSON of the map's type.",
    "queues": "Show the queues of runs, pause them, and change their limits.",
    "runs": "Start, find and count the runs of tasks and workflows, and retry, cancel or delete them.\n\n"
    "The commands that change runs take names of runs, or a filter.",
    "schedules": "Show what is scheduled, pause it, and start runs for past ticks.",
    "security": "Manage keys and logins.",
    "security api-keys": "Create, list and revoke the keys that programs use to call over HTTP.\n\n"
    "Nodes accept them if coterie.toml has api_keys = true in [gateway].",
}


@functools.cache
def commands(extensions: tuple[type[Extension], ...] = ()) -> dict[str, click.Command]:
    """Return the top-level commands and groups of `coterie` for an application with these extensions."""
    names = tuple(dict.fromkeys(name for each in extensions for name in each.commands))
    added = [importlib.import_module(name) for name in names]
    values = (each for module in (*_MODULES, *added) for each in vars(module).values())
    found: dict[str, click.Command] = {each.words: each for each in values if isinstance(each, Generated)}
    for endpoint in endpoints(names).values():
        # A query with neither a table nor a view is used only by the console.
        if endpoint.words not in found and (endpoint.acts or endpoint.table):
            found[endpoint.words] = generate(endpoint)
    for words, load in installed_commands().items():
        if " " not in words:
            continue
        command = load()
        if command is not None:
            found[words] = command
    groups = _GROUPS | {
        words: text for module in added for words, text in vars(module).get("GROUPS", {}).items()
    }
    for words in sorted(groups, reverse=True):  # Build nested groups before their parents.
        below = [found.pop(each) for each in sorted(found) if each.rpartition(" ")[0] == words]
        found[words] = _group(words, groups[words], below)
    return found


def _group(words: str, text: str, below: list[click.Command]) -> click.Group:
    """Return a command group whose help shows the first example of each of its commands."""
    name = words.rpartition(" ")[2]
    examples = epilog(*(line.strip() for each in below for line in str(each.epilog).splitlines()[1:2]))
    if all(each.name != "list" for each in below):
        return Group(name, below, help=text, epilog=examples)
    text += f"\n\n`coterie {words} TARGET` is short for `coterie {words} list TARGET`."
    return ListGroup(name, below, help=text, epilog=examples)
