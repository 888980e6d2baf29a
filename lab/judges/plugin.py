"""The simulator plugin that adds all of these checkers to a simulation."""

from collections.abc import Iterable, Mapping

from coterie._core.kernel.operations import Observer
from coterie.events import Subscription
from coterie.testing.simulation.program.checks.broken import BrokenPromise
from coterie.testing.simulation.program.extensions.events import Events
from coterie.testing.simulation.program.stage import Plugin, Stage

from .actors import ActorJudge
from .history import judge
from .rates import not_judged
from .topics import judge_topics
from .watches import Journal, RunRecords, Schedules

_JOURNALS = ("reply/~", "journal/", "runs/log/", "topic/done/", "actor/step/")


class Judges(Plugin):
    """Watches the simulated engine's commits, and checks the recorded history when the simulation ends."""

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        store = stage.engine.memory.store
        app = stage.app
        store.follow(Schedules(store, app.name, stage.history))
        store.follow(RunRecords(store, app.name, stage.history))
        for journal in _JOURNALS:
            store.follow(Journal(store, f"{app.name}/{journal}", stage.history))
        self._actors = ActorJudge(store, stage.history)
        store.follow(self._actors)
        # Once retention has deleted events, their topic cannot be judged.
        self.judges_before_jumps = bool(app.declared(Subscription))

    def observers(self, host: str) -> Iterable[Observer]:
        return [self._actors]

    @property
    def _events(self) -> Events | None:
        return next((each for each in self.stage.plugins if isinstance(each, Events)), None)

    async def judge(self) -> BrokenPromise | None:
        stage = self.stage
        stage.history.clocks = {host.name: host.clock.stretches() for host in stage.world.hosts.values()}
        broken = self._actors.broken or judge(stage.history)
        # The judge of topics can say more about a step that was committed twice.
        if self._events and (broken is None or broken.inconclusive or broken.promise == "executions"):
            return await judge_topics(stage.app, self._events.ledger, stage.engine.memory.log) or broken
        return broken

    def statistics(self) -> Mapping[str, object]:
        drained = self._events.ledger.drains if self._events else {}
        return {
            "undrained": [name for name in self.stage.app.declared(Subscription) if name not in drained],
            "not_judged": [f"rate limit {name}" for name in not_judged(self.stage.history)],
        }
