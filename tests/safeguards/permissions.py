"""Permissions, which decide what a caller may do."""

from contextlib import suppress
from typing import Any

import pytest

from coterie._core.runs import client as runs

from .switches import safeguard
from .wrapping import around, await_nothing


@safeguard("closed by default")
def let_strangers_in(patch: pytest.MonkeyPatch) -> None:
    """What has no rule is open to callers from outside the app."""
    from coterie.access.permissions import Permissions

    patch.setattr(Permissions, "admit", lambda *_: "")


@safeguard("broken conditions deny")
def allow_if_a_condition_raises(patch: pytest.MonkeyPatch) -> None:
    """A condition that raises lets the caller in."""
    from coterie.access.permissions import Permissions

    def meets(_: Permissions, when: Any, question: Any) -> bool:
        with suppress(Exception):
            return when(question)
        return True

    patch.setattr(Permissions, "_meets", meets)


@safeguard("access to runs")
def open_runs_to_all(patch: pytest.MonkeyPatch) -> None:
    """Whoever knows the id of a run can read and cancel it."""
    patch.setattr(runs.Runs, "check_access", await_nothing)


@safeguard("principal of nested calls")
def drop_the_principal(patch: pytest.MonkeyPatch) -> None:
    """A call to another node is made as the app itself."""
    from coterie.services.calling import binding

    @around(patch, binding, "_outgoing")
    def _(original: Any, call: Any) -> Any:
        metadata = original(call)
        return metadata and metadata.with_principal(None)
