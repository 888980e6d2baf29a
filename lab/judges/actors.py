"""Checks each reply of an actor against the versions of the actor's state in the engine.

* No acknowledged change is lost: the engine has the change before the reply leaves the actor.
* No actor is active twice in effect: each change builds on the one before, and no reply is based on an older
  state than a reply that was sent before the message arrived.
* A message or a reminder changes the state once, however often it is delivered.
"""

from collections import defaultdict
from typing import NamedTuple

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.operations import Observer, Operation
from coterie._core.ports.store import ABSENT, ChangeBatch
from coterie.services import ServiceSettings
from coterie.testing.simulation.program.checks.broken import BrokenPromise
from coterie.testing.simulation.program.recording.entries import RecordedOperation
from coterie.testing.simulation.program.recording.history import SimulationHistory


class _Reply(NamedTuple):
    """An actor's reply, and the index in the actor's version history of the state that the reply showed."""

    position: int
    message: RecordedOperation


class ActorJudge(MemoryWatch, Observer):
    """Checks actors' replies, by watching their state in the engine and their messages on all nodes."""

    kinds: frozenset[str] = frozenset({"message"})

    def __init__(self, store: MemoryStore, history: SimulationHistory) -> None:
        super().__init__(store, history.prefix)
        self.broken: BrokenPromise | None = None
        self._history = history
        self._versions: defaultdict[str, list[int]] = defaultdict(lambda: [ABSENT])
        """The version history of each key, oldest first. A deletion is `ABSENT`."""
        self._positions: dict[tuple[str, int], int] = {}
        """The index in `_versions[key]` of each (key, revision)."""
        self._newest: dict[str, _Reply] = {}
        """For each actor's state key, the reply that has shown the newest state."""
        self._changes: dict[str, RecordedOperation] = {}
        """For each message id, the first delivery that changed the actor's state."""
        self._running: dict[Operation, tuple[RecordedOperation, _Reply]] = {}
        """For each message in flight, its history entry and the actor's newest reply when it arrived."""

    def offer(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            versions = self._versions[change.key]
            self._positions[change.key, change.version] = len(versions)
            versions.append(ABSENT if change.value is None else change.version)

    def began(self, operation: Operation) -> None:
        actor = operation.subject.actor
        method = operation.subject.method
        noted = self._history.begin(actor.resources.runtime.name, method.name, actor.name)
        self._running[operation] = (noted, self._newest.get(actor.state_key, _Reply(0, noted)))

    def ended(self, operation: Operation) -> None:
        turn = operation.subject
        noted, newest_at_arrival = self._running.pop(operation)
        oldest = newest_at_arrival.position
        earlier = newest_at_arrival.message
        if turn.read is None:
            return  # The message was refused, or got its stored reply.
        self._history.ok(noted, f"version {turn.wrote or turn.read}")
        key = turn.actor.state_key
        versions = self._versions[key]
        position = self._positions.get((key, turn.wrote))
        if turn.read not in versions[oldest:]:
            self._report_violation(
                f"answered from an older state than {earlier.host} had answered from", earlier, noted
            )
        elif turn.changed and (not turn.wrote or (position is None and turn.read != ABSENT)):
            self._report_violation("acknowledged a change that the engine does not have", noted)
        elif position is not None and versions[position - 1] != turn.read:
            self._report_violation(
                f"overwrote version {versions[position - 1]}, which it had not seen", noted
            )
        elif (
            turn.changed
            and turn.method.deduplicated
            and self._changes.setdefault(turn.id, noted) is not noted
            and noted.start_ns
            < self._changes[turn.id].start_ns
            + turn.actor.resources.runtime.config.of(ServiceSettings).replies_s * 1e9
        ):
            self._report_violation("applied one message twice", self._changes[turn.id], noted)
        else:
            shown = position or versions.index(turn.read, oldest)
            newest = self._newest[key].position if key in self._newest else 0
            if shown > newest:
                self._newest[key] = _Reply(shown, noted)

    def _report_violation(self, what: str, *witness: RecordedOperation) -> None:
        sentence = f"{witness[-1].key} on {witness[-1].host} {what}"
        if self.broken is None:
            self.broken = BrokenPromise("actors", sentence, tuple(each.interval() for each in witness))
