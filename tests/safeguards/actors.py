"""The safeguards of actors. Those that they share with other executions are in `kernel`."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any

import pytest

from coterie.work.actors import client, host
from coterie.work.actors.activation import Activation
from coterie.work.actors.mailbox import Mailbox
from coterie.work.actors.placement import Placement
from coterie.work.actors.records import PARTITIONS
from coterie.work.actors.resources import Resources
from coterie.work.actors.saving import Saver
from coterie.work.actors.stored import OwnedPartition
from coterie.work.actors.turns import Turn

from .switches import safeguard
from .wrapping import around, nothing


@safeguard("actors: one owner")
def host_actors_anywhere(patch: pytest.MonkeyPatch) -> None:
    """A message goes to any node, and that node activates the actor."""
    activate, numbers = host.Host._activate, count()

    def in_any_partition(self: host.Host, path: str) -> Activation:
        patch.setattr(host, "partition_of", lambda _: min(self.partitions, default=0))
        return activate(self, path)

    patch.setattr(host.Host, "_activate", in_any_partition)
    patch.setattr(client, "partition_of", lambda _: 37 * next(numbers) % PARTITIONS)


# Saving.


def _at_once(saver: Saver) -> asyncio.Future[int]:
    done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    done.set_result(saver._actor.version)
    return done


@safeguard("actors: a change waits for its commit")
def answer_before_saving(patch: pytest.MonkeyPatch) -> None:
    """A message is answered before its change is saved."""
    patch.setattr(Saver, "saved", _at_once)


@safeguard("actors: a read waits for earlier commits")
def read_before_saving(patch: pytest.MonkeyPatch) -> None:
    """A message that changes nothing is answered from a state that is not saved yet."""
    saved = Saver.saved

    def only_for_changes(saver: Saver) -> asyncio.Future[int]:
        last = saver._batches[-1]
        return saved(saver) if len(last.waiters) < len(last.turns) else _at_once(saver)

    patch.setattr(Saver, "saved", only_for_changes)


@safeguard("actors: unsaved state stays inside")
def leak_unsaved_state(patch: pytest.MonkeyPatch) -> None:
    """A method that calls others begins on a state that is not saved yet."""
    patch.setattr(Activation, "_would_leak", lambda *_: False)


@safeguard("actors: saving on the version that was read")
def overwrite_the_state(patch: pytest.MonkeyPatch) -> None:
    """An actor saves its state over a version that it has never read."""
    commit = Saver._commit

    async def overwrite(saver: Saver, batch: Any) -> None:
        actor = saver._actor
        actor.version = await actor.resources.spec.states.put(actor.path, 1)
        await commit(saver, batch)

    patch.setattr(Saver, "_commit", overwrite)


@safeguard("actors: saving the reply")
def save_no_reply(patch: pytest.MonkeyPatch) -> None:
    """The commit of a message does not say that it was handled."""
    add = Saver.add
    patch.setattr(Saver, "add", lambda saver, turn, state, writes, _: add(saver, turn, state, writes, None))


# Messages that were interrupted after an outside effect.


@safeguard("actors: recording the message")
def record_no_intent(patch: pytest.MonkeyPatch) -> None:
    """Only its caller knows of a message that has had an outside effect."""
    patch.setattr(Turn, "prepare_intent", nothing)


@safeguard("actors: looking for an unfinished message")
def overlook_unfinished_messages(patch: pytest.MonkeyPatch) -> None:
    """A new owner activates an actor without finishing its last message."""
    patch.setattr(OwnedPartition, "may_be_unfinished", lambda *_: False)


@safeguard("actors: the unfinished message is first")
def overtake_unfinished_messages(patch: pytest.MonkeyPatch) -> None:
    """The message that has activated an actor runs before the unfinished one."""
    patch.setattr(Mailbox, "put_first", lambda *_: None)


@safeguard("actors: a passing error does not end the message")
def end_at_any_error(patch: pytest.MonkeyPatch) -> None:
    """A message ends at its deadline, although it has had an outside effect."""

    @around(patch, Turn, "conclude")
    async def never_unfinished(conclude: Any, turn: Turn, error: BaseException) -> tuple[BaseException, bool]:
        await conclude(turn, error)
        return RuntimeError(repr(error)), False


@safeguard("actors: a duplicate is no deadlock")
def refuse_duplicates_in_cycles(patch: pytest.MonkeyPatch) -> None:
    """A repeated call that would wait in a cycle is refused, although it has taken effect."""
    patch.setattr(Activation, "_queue", Activation._wait)


# Upgrades.


@safeguard("actors: moving for a call")
def never_move(patch: pytest.MonkeyPatch) -> None:
    """A partition stays on a node that does not know the method of a call."""

    async def stay(*_: object) -> bool:
        return True

    patch.setattr(Placement, "relocate", stay)


@safeguard("actors: moving for a reminder")
def never_move_for_reminders(patch: pytest.MonkeyPatch) -> None:
    """A partition stays on a node that does not know the method of a reminder."""

    async def read_here(resources: Resources, _path: str, target: str, body: bytes) -> Any:
        return resources.spec.method_at(target), resources.decoder(target)(body)

    patch.setattr(Resources, "read_call", read_here)


# Limits.


@safeguard("actors: room for reminders")
def expect_few_reminders(patch: pytest.MonkeyPatch) -> None:
    """A partition keeps eight reminders in memory, so a small test has more."""
    patch.setattr("coterie.work.actors.agenda.MAX_EXPECTED", 8)
