"""Finishes a message that was interrupted after it had changed something outside its actor.

Before its first such effect, a turn records its intent: the message itself. The commit that ends the turn
deletes the record. An activation that finds one runs that message before any other, on the same state, and
the journal replays what it has already done. The record is a reminder, so it also wakes the actor.
"""

import asyncio

from coterie._core.cluster.claims import Lost
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie.errors import Conflict, TooLarge, Unavailable

from .effects import Effects
from .records import ERROR_BYTES, ActorMessage, Interrupted, Reminder, encode
from .stored import StoredActor


class TurnIntent:
    """A write-ahead record of a message, stored before its first side effect so that it can be finished."""

    def __init__(self, actor: StoredActor, message: ActorMessage, *, recorded: bool = False) -> None:
        self.sent: bool = recorded
        """Whether the write of the intent has started, so that the Store may contain it."""
        self.recorded: bool = recorded
        """Whether the Store has confirmed the write of the intent."""
        self.is_ending: bool = False
        """Whether the method has ended, and the turn's commit will delete the intent."""
        self.finished: bool = False
        """Whether the turn's commit has deleted the intent from the Store."""
        self._actor = actor
        self._message = message
        self._recording = asyncio.Lock()

    async def record(self, id_: str, now: float) -> None:
        """Store the intent of the message `id_`, only once. Raises `Interrupted` if the write fails."""
        async with self._recording:
            if not self.sent:
                actor = self._actor
                body = self._actor.resources.payload_hook.encode(encode(self._message))
                target = self._message.target
                await self._write(Reminder(id_, actor.key, target, body, now))
            self._check_recorded()

    async def _write(self, record: Reminder) -> None:
        actor = self._actor
        resources = self._actor.resources
        value = encode(record)
        max_bytes = resources.limits.max_value_bytes - 2 * ERROR_BYTES  # Leave room to record a failure.
        if len(value) > max_bytes:
            raise TooLarge(
                f"the arguments of {record.target} take {len(value):,} bytes, and a message with outside "
                f"effects must fit in {max_bytes:,}",
                hint="store the data elsewhere, and pass its key",
            )
        self.sent = True
        actor.partition.unfinished.add(actor.key)
        unanswered = Check(resources.spec._keys.replies + record.id, ABSENT)
        no_old_journal = Check(resources.spec._keys.cleanup(actor.key, record.id), ABSENT)
        checks = Check(actor.state_key, actor.version), unanswered, no_old_journal
        await commit_intent(actor, Commit((Put(actor.unfinished_key, value),), (), checks))
        self.recorded = True

    def _check_recorded(self) -> None:
        if not self.recorded:  # The method has caught the error of the first attempt.
            raise Interrupted(f"{self._actor.name} could not record its message in the engine")

    def finish(self, effects: Effects) -> None:
        """Make the turn's commit delete the stored intent."""
        self._check_recorded()
        self.is_ending = True
        effects.writes[self._actor.unfinished_key] = None
        effects.on_commit.append(self._forget)

    def _forget(self) -> None:
        self.finished = True
        self._actor.partition.unfinished.discard(self._actor.key)


async def commit_intent(actor: StoredActor, commit: Commit) -> None:
    """Make a commit that writes or deletes the record of an intent; raise `Interrupted` if it fails."""
    try:
        await actor.partition.owner.commit(commit)
    except (Conflict, Lost, Unavailable) as error:
        why = str(error) or "the actor moved to another node"
        raise Interrupted(f"{actor.name} could not record its message in the engine: {why}") from error
