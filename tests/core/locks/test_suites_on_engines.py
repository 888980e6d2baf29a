"""What the unit tests say of locks and elections in memory holds on every engine."""

from collections.abc import Callable
from functools import partial
from inspect import unwrap
from pathlib import Path

import pytest
import test_elections as elections
import test_locks as locks
from coordination_place import Place
from lab.conformance.store.fixture import view
from real_engines import ENGINES, engine_url

from coterie._core.node.engines import open_engine
from coterie._core.ports.store import Commit, Store
from coterie._core.system import SystemClock, SystemEntropy

pytestmark = [pytest.mark.ci, pytest.mark.servers]

SCENARIOS: list[Callable[..., object]] = [
    locks.test_tokens_rise_with_each_holder,
    locks.test_many_nodes_take_turns_in_the_order_of_asking,
    locks.test_a_newcomer_does_not_overtake_who_waits,
    locks.test_a_long_queue_keeps_its_order_across_nodes_while_waiters_give_up,
    locks.test_waiters_watch_and_do_not_poll,
    locks.test_waits_are_bounded_and_leave_nothing_behind,
    locks.test_a_dead_holder_is_followed_when_its_lease_ends,
    locks.test_a_leaving_node_gives_back_at_once,
    locks.test_the_body_is_cancelled_when_the_lease_is_lost,
    locks.test_a_lock_that_was_taken_away_by_force_is_noticed,
    locks.test_writes_of_a_former_holder_are_refused,
    locks.test_a_lost_answer_leaves_no_ghost_in_the_queue,
    locks.test_a_commit_that_arrives_late_takes_no_lock,
    locks.test_readers_share_and_writers_do_not,
    partial(unwrap(locks.test_a_semaphore_lets_so_many_in), permits=3),
    elections.test_everybody_may_look_up_who_leads,
    elections.test_a_watch_tells_each_change_of_the_leader,
]


async def clear(store: Store) -> None:
    for key in await view(store):
        await store.commit(Commit((), (key,)))


@pytest.mark.parametrize("name", ENGINES)
async def test_the_coordination_unit_scenarios_pass_on_real_engines(name: str, tmp_path: Path) -> None:
    async with engine_url(name, tmp_path) as url:
        engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
        try:
            for scenario in SCENARIOS:
                place = Place(engine.store)
                try:
                    await unwrap(scenario)(place)
                except BaseException as error:
                    error.add_note(f"on {name}: {scenario}")
                    raise
                finally:
                    await place.close()
                await clear(engine.store)
        finally:
            await engine.close()
