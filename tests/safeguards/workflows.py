"""The safeguards of workflows, and the ample limits that keep a small test from reaching them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from coterie.kernel.claims import Claim
from coterie.ports.store import ABSENT, Check, Commit
from coterie.work.workflows import Runner, ownership, payloads, runner, workload
from coterie.work.workflows.keys import Keys
from coterie.work.workflows.ownership import OwnedRun
from coterie.work.workflows.places import Places
from coterie.work.workflows.playback import Playback
from coterie.work.workflows.run import Run
from coterie.work.workflows.waits import Waits

from .switches import safeguard

Mailbox = tuple[list[tuple[str, bytes]], Check]


@safeguard("workflows: fence")
def write_without_a_fence(patch: pytest.MonkeyPatch) -> None:
    """A node that was replaced, or whose run was cancelled, may still write."""
    patch.setattr(ownership, "Claim", type("Unfenced", (Claim,), {"checks": ()}))


@safeguard("workflows: asking who owns a run")
def never_ask(patch: pytest.MonkeyPatch) -> None:
    """A node that has lost a run wakes from a sleep or a pause, and starts the next attempt or step."""
    patch.setattr(OwnedRun, "check_owned", _nothing)


@safeguard("workflows: interrupting lost runs")
def never_interrupt(patch: pytest.MonkeyPatch) -> None:
    """A node that has lost a run lets its step continue."""
    patch.setattr(Runner, "_stop_if_replaced", _nothing)


@safeguard("workflows: undoing backwards")
def undo_forwards(patch: pytest.MonkeyPatch) -> None:
    """What was done first is undone first."""
    to_undo = Playback.to_undo
    patch.setattr(Playback, "to_undo", lambda playback: to_undo(playback)[::-1])


@safeguard("workflows: check of the mailbox")
def miss_racing_signals(patch: pytest.MonkeyPatch) -> None:
    """A run that begins to wait does not notice a signal that comes at that moment."""
    read = OwnedRun.mailbox

    async def unchecked(run: OwnedRun) -> Mailbox:
        mail, unchanged = await read(run)
        return mail, unchanged if mail else Check(f"{unchanged.key} is not there", ABSENT)

    patch.setattr(OwnedRun, "mailbox", unchecked)


@safeguard("workflows: last look into the mailbox")
def leave_with_unread_mail(patch: pytest.MonkeyPatch) -> None:
    """A run leaves memory to wait for a signal that has just arrived."""
    suspend = Waits.suspend

    async def suspend_blindly(waits: Waits) -> None:
        async def empty() -> Mailbox:
            return [], (await OwnedRun.mailbox(waits._run))[1]

        patch.setattr(waits._run, "mailbox", empty)
        await suspend(waits)

    patch.setattr(Waits, "suspend", suspend_blindly)


@safeguard("workflows: due whatever the clocks say")
def trust_the_callers_clock(patch: pytest.MonkeyPatch) -> None:
    """A run that is due now waits until the nodes' clocks have reached that of its caller."""
    index = Keys.index
    patch.setattr(Keys, "index", lambda keys, head: index(keys, replace(head, ready=False)))


@safeguard("workflows: parents make room")
def let_parents_stay(patch: pytest.MonkeyPatch) -> None:
    """Runs that wait for their children fill a node, so that the children never start."""
    patch.setattr(workload.Workload, "is_crowded", False)


@safeguard("workflows: handover")
def leave_without_a_handover(patch: pytest.MonkeyPatch) -> None:
    """Each orderly shutdown counts against a run as if it had killed its node."""

    async def only_wait(_: Runner, run: Run) -> None:
        await run.over.wait()

    patch.setattr(Runner, "_release", only_wait)


@safeguard("workflows: check of a queue's places")
def take_places_unchecked(patch: pytest.MonkeyPatch) -> None:
    """A node takes runs whether or not another one has taken some since it counted the places."""
    commit = Places.commit

    def unchecked(places: Places, taken: Sequence[str]) -> Commit:
        return replace(commit(places, taken), checks=())

    patch.setattr(Places, "commit", unchecked)


@safeguard("workflows: freeing places")
def leak_places(patch: pytest.MonkeyPatch) -> None:
    """A run that has ended keeps its place in its queue."""
    end = OwnedRun.end

    async def end_in_place(run: OwnedRun, **changes: Any) -> None:
        run.head = replace(run.head, place="")
        await end(run, **changes)

    patch.setattr(OwnedRun, "end", end_in_place)


@safeguard("workflows: room for runs")
def hold_few_runs(patch: pytest.MonkeyPatch) -> None:
    """A node works on five runs at most."""
    for module in (workload, runner):
        patch.setattr(module, "MAX_RUNS", 5)


@safeguard("workflows: room for values")
def hold_small_values(patch: pytest.MonkeyPatch) -> None:
    """A value of a run, and its history, have 35,000 bytes at most."""
    for module in (ownership, payloads):
        patch.setattr(module, "MAX_BYTES", 35_000)


@safeguard("workflows: long pages")
def read_short_pages(patch: pytest.MonkeyPatch) -> None:
    """A node looks at 20 waiting runs at a time."""
    patch.setattr(runner, "_PAGE", 20)


async def _nothing(*_: object) -> None: ...
