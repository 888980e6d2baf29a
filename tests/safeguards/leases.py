"""Leases, which tell an owner when to stop and the other nodes when to take over."""

import pytest

from coterie._core.cluster.leases import StoreLease
from coterie._core.ports.store import Put
from coterie._core.runs.writer import RunWriter
from coterie._core.worker.backoffs import Backoffs
from coterie._core.worker.rescuer import Rescuer

from .switches import safeguard
from .wrapping import await_nothing


@safeguard("lease expiry")
def believe_for_ever(patch: pytest.MonkeyPatch) -> None:
    """A node relies on its lease whatever its own clock says."""
    patch.setattr(StoreLease, "valid_for_s", property(lambda _: 1e6))


@safeguard("takeover")
def never_take_over(patch: pytest.MonkeyPatch) -> None:
    """The runs of a dead node stay its own."""
    patch.setattr(Rescuer, "_release_all_of", await_nothing)


@safeguard("takeover of calls")
def never_take_over_calls(patch: pytest.MonkeyPatch) -> None:
    """The calls of a dead node stay its own."""
    from coterie.services.serving import claims
    from coterie.services.serving.replies import Replies

    patch.setattr(claims, "Put", lambda key, value, _lease: Put(key, value))
    patch.setattr(Replies, "_free_when_gone", await_nothing)


@safeguard("locks: doubting a lease in time")
def believes_too_long(patch: pytest.MonkeyPatch) -> None:
    """A holder relies on its lease for twice its time."""

    def valid_for_s(self: StoreLease) -> float:
        return max(0.0, self.renewed_at + 2 * self.ttl_s - self._clock.boottime())

    patch.setattr(StoreLease, "valid_for_s", property(valid_for_s))


@safeguard("workflows: asking who owns a run")
def never_ask(patch: pytest.MonkeyPatch) -> None:
    """A node that has lost a run wakes from a sleep or a pause, and starts the next attempt or step."""
    patch.setattr(RunWriter, "check_owned", await_nothing)
    patch.setattr(RunWriter, "delete", await_nothing)  # A backoff ends with a fenced delete, which asks too.
    patch.setattr(Backoffs, "_show", await_nothing)  # So does the commit that clears the step's error.
