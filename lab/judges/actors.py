"""Checks each answer of an actor against the versions of its state, as the engine itself has them.

* Nothing acknowledged is lost: the engine has the change before the answer leaves the actor.
* No actor is active twice in effect: each change builds on the one before, and no answer is based on a state
  older than one that had been answered from when the message arrived.
* A message or a reminder changes the state once, however often it is delivered.
"""

from __future__ import annotations

from collections import defaultdict

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.operations import Observer, Operation
from coterie._core.ports.store import ABSENT, ChangeBatch
from coterie.services import ServiceSettings
from coterie.testing.simulation.program.broken import Broken
from coterie.testing.simulation.program.evidence import Noted
from coterie.testing.simulation.program.notebook import Notebook

__all__ = ["ActorJudge"]


class ActorJudge(MemoryWatch, Observer):
    """Follows the maps in the engine, and the messages on all nodes."""

    kinds: frozenset[str] = frozenset({"message"})

    def __init__(self, store: MemoryStore, notebook: Notebook) -> None:
        super().__init__(store, notebook.prefix)
        self.broken: Broken | None = None
        self._notebook = notebook
        self._versions: defaultdict[str, list[int]] = defaultdict(lambda: [ABSENT])
        """The history of each entry."""
        self._places: dict[tuple[str, int], int] = {}
        """Where in that history a revision is."""
        self._newest: dict[str, tuple[int, Noted]] = {}
        """The latest place that an answer has shown."""
        self._changes: dict[str, Noted] = {}
        self._running: dict[Operation, tuple[Noted, int, Noted]] = {}

    def offer(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            versions = self._versions[change.key]
            self._places[change.key, change.version] = len(versions)
            versions.append(ABSENT if change.value is None else change.version)

    def began(self, operation: Operation) -> None:
        actor, method = operation.subject.actor, operation.subject.method
        noted = self._notebook.begin(actor.resources.runtime.name, method.name, actor.name)
        self._running[operation] = noted, *self._newest.get(actor.state_key, (0, noted))

    def ended(self, operation: Operation) -> None:
        turn, (noted, oldest, earlier) = operation.subject, self._running.pop(operation)
        if turn.read is None:
            return  # It was refused, or answered from its record.
        self._notebook.ok(noted, f"version {turn.wrote or turn.read}")
        key = turn.actor.state_key
        versions, place = self._versions[key], self._places.get((key, turn.wrote))
        if turn.read not in versions[oldest:]:
            self._break(f"answered from an older state than {earlier.host} had answered from", earlier, noted)
        elif turn.changed and (not turn.wrote or (place is None and turn.read != ABSENT)):
            self._break("acknowledged a change that the engine does not have", noted)
        elif place is not None and versions[place - 1] != turn.read:
            self._break(f"overwrote version {versions[place - 1]}, which it had not seen", noted)
        elif (
            turn.changed
            and turn.method.deduplicated
            and self._changes.setdefault(turn.id, noted) is not noted
            and noted.start_ns
            < self._changes[turn.id].start_ns
            + turn.actor.resources.runtime.config.of(ServiceSettings).replies_s * 1e9
        ):
            self._break("applied one message twice", self._changes[turn.id], noted)
        elif (shown := place or versions.index(turn.read, oldest)) > self._newest.get(key, (0,))[0]:
            self._newest[key] = shown, noted

    def _break(self, what: str, *witness: Noted) -> None:
        sentence = f"{witness[-1].key} on {witness[-1].host} {what}"
        self.broken = self.broken or Broken("actors", sentence, tuple(each.interval() for each in witness))
