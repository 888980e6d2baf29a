"""How the commands of `coterie workflows` choose runs, and reach them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar

import click

from ..gateway.admin.workflows import runs_of
from ..node import App, NodeConfig
from ..work.workflows import Runs, Status
from ..work.workflows.history import Filter
from .options import with_runtime

__all__ = ["filter_of", "filter_options", "with_runs"]

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def _attributes(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> dict[str, str]:
    for text in given:
        if not text.partition("=")[2]:
            raise click.BadParameter(f"{text!r} is no attribute; write it as customer=ada")
    return dict(text.split("=", 1) for text in given)


_OPTIONS = (
    click.option(
        "--status",
        "statuses",
        multiple=True,
        type=click.Choice([each.value for each in Status]),
        help="Only runs with this status; can be repeated.",
    ),
    click.option(
        "--workflow",
        default="",
        metavar="NAME",
        help="Only runs of this workflow, or of a version: checkout@1.",
    ),
    click.option(
        "--with",
        "attributes",
        multiple=True,
        callback=_attributes,
        metavar="NAME=VALUE",
        help="Only runs that were started with this attribute; can be repeated.",
    ),
)


def filter_options(function: F) -> F:
    """Add the options that choose runs."""
    for option in reversed(_OPTIONS):
        function = option(function)
    return function


def filter_of(
    statuses: Iterable[str], workflow: str, attributes: dict[str, str], default: tuple[Status, ...]
) -> Filter:
    """Return what the options choose, with the statuses that a command looks for by default."""
    wanted = tuple(Status(each) for each in statuses) or default
    return Filter(statuses=wanted, workflow=workflow, attributes=attributes)


def with_runs(app: App, config: NodeConfig, body: Callable[[Runs], Awaitable[T]]) -> T:
    """Return what `body` returns, given the runs of the app. Needs no running node."""
    return with_runtime(app, config, lambda runtime: body(runs_of(runtime)))
