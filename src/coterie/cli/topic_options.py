"""What the commands of `coterie topics` have in common."""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

import click

from ..admin.text import counted
from ..app import App
from ..codec import UNENCODABLE
from ..errors import InvalidArgument, most_similar
from ..node import NodeConfig
from ..runtime import Runtime
from ..topics import Topic
from .options import F, connected, run_async

__all__ = ["confirm", "counted", "find", "plain_value", "topic_name", "with_runtime"]

T = TypeVar("T")


def topic_name(function: F) -> F:
    """Add the argument TOPIC."""
    return click.argument("name", metavar="TOPIC")(function)


def find(kind: str, name: str, known: Mapping[str, T]) -> T:
    """Return what the app declares as `name`; else raise `InvalidArgument` with what may have been meant."""
    if name not in known:
        near = most_similar(name, known)
        hint = f"did you mean {near}?" if near else f"there are: {', '.join(sorted(known)) or 'none'}"
        raise InvalidArgument(f"the app declares no {kind} {name!r}", hint=hint)
    return known[name]


def with_runtime(app: App, config: NodeConfig, body: Callable[[Runtime], Awaitable[T]]) -> T:
    """Connect to the app's engines, and return what `body` does. No node has to run."""

    async def main() -> T:
        async with connected(app, config) as connection:
            return await body(connection.runtime)

    return run_async(main())


def confirm(consequence: str, *, json_: bool) -> None:
    """Return if a person accepts `consequence`. A script gets an error that names it."""
    if json_ or not sys.stdin.isatty():
        raise InvalidArgument(f"this needs confirmation: {consequence}", hint="add --yes")
    click.confirm(f"{consequence[0].upper()}{consequence[1:]}. Continue?", abort=True)


def plain_value(topic: Topic[Any], value: object) -> Any:
    """Return an event as plain JSON values, or its `repr` if JSON cannot express it."""
    try:
        return json.loads(topic.codec.encode_json(value))
    except UNENCODABLE:
        return repr(value)
