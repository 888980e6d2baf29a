"""Whatever write of a run its node dies at, the run ends the same, and each effect happens once."""

import pytest
from safeguards import without
from virtual import virtual

from coterie import App, Transaction, gather, receive, sleep, step
from coterie.errors import InvalidArgument
from coterie.testing import run_workflow

app = App("trips")
seats = app.map("seats", int)
notes = app.map("notes", str)
answered = app.signal("answered", bool)


@app.error
class Full(Exception):
    """No room."""


@app.transactional
async def book(txn: Transaction, what: str) -> int:
    taken = await txn.get(seats, what, 0) + 1
    txn.put(seats, what, taken)
    return taken


@app.transactional
async def unbook(txn: Transaction, what: str) -> None:
    txn.put(seats, what, await txn.get(seats, what, 0) - 1)
    txn.put(notes, "undone", await txn.get(notes, "undone", "") + what[0])


async def write_twice(what: str) -> str:
    """No transaction, but what it changes through handles happens once, too."""
    count = await seats.update(f"{what} letters", lambda n: n + 1, default=0)
    await notes.put(what, f"{count} letters")
    return what


async def refuse(what: str) -> None:
    raise Full(what)


@app.workflow
async def trip(boat: bool) -> str:
    await step(book, "flight", undo=unbook)
    await step(book, "hotel", undo=unbook)
    await sleep(86400)
    letter = await step(write_twice, "car")
    if boat:
        await step(refuse, "boat")
    return letter


@app.workflow
async def flight() -> int:
    return await step(book, "flight")


@app.workflow
async def tour() -> list[str]:
    return await gather(step(trip, False) for _ in range(2))


@virtual
async def test_clocks_jump_over_the_sleeps_of_children() -> None:
    assert await run_workflow(app, tour, crash_at="") == ["car", "car"]


async def check_success() -> None:
    assert {item.key: item.value async for item in seats.scan()} == {
        "flight": 1,
        "hotel": 1,
        "car letters": 1,
    }


@pytest.mark.end_to_end
@virtual
async def test_each_effect_happens_once_whichever_write_the_node_dies_at() -> None:
    assert await run_workflow(app, trip, False, check=check_success) == "car"


@pytest.mark.ci
@virtual
async def test_everything_is_undone_once_and_backwards_whichever_write_the_node_dies_at() -> None:
    async def check() -> None:
        assert await notes.get("undone") == "hf"
        assert (await seats.get("flight"), await seats.get("hotel")) == (0, 0)

    with pytest.raises(Full, match="boat"):
        await run_workflow(app, trip, True, check=check)


async def there_and_back(what: str) -> int:
    """A branch with steps of its own."""
    there = await step(book, f"{what} there", undo=unbook)
    return there + await step(book, f"{what} back", undo=unbook)


@app.workflow
async def party(boat: bool) -> list[int]:
    first, both = await gather(step(book, "taxi", undo=unbook), there_and_back("x"))
    several = await gather(there_and_back(what) for what in ("y", "z"))
    if boat:
        await gather(step(book, "last", undo=unbook), step(refuse, "boat"), there_and_back("w"))
    return [first, both, *several]


@pytest.mark.ci
@virtual
async def test_parallel_steps_happen_once_and_are_undone_backwards() -> None:
    assert await run_workflow(app, party, False) == [1, 2, 2, 2]

    async def check() -> None:
        undone = await notes.get("undone", "")
        assert [sorted(part) for part in (undone[:3], undone[3:7], undone[7:])] == [
            [*"lww"],
            [*"yyzz"],
            [*"txx"],
        ]
        assert {item.value async for item in seats.scan()} == {0}

    with pytest.raises(Full, match="boat"):
        # The order of concurrent steps, and so that of their undos, depends on the crash.
        await run_workflow(app, party, True, check=check, compare_maps=False)


@app.workflow
async def impatient() -> bool | None:
    answer = await receive(answered, timeout_s=3600)
    await step(book, "anyway")
    return answer


@pytest.mark.ci
@virtual
async def test_a_wait_ends_in_time_whichever_write_the_node_dies_at() -> None:
    assert await run_workflow(app, impatient) is None


@app.workflow
async def patient() -> list[bool]:
    return [await receive(answered), await receive(answered)]


@pytest.mark.ci
@virtual
async def test_a_run_gets_its_signals_in_order_whichever_write_the_node_dies_at() -> None:
    signals = [(answered, True), (answered, False)]
    assert await run_workflow(app, patient, signals=signals) == [True, False]


@virtual
async def test_a_run_that_waits_for_a_signal_that_nobody_sends_is_an_error() -> None:
    with pytest.raises(InvalidArgument, match="waits for the signal 'answered', which is never sent"):
        await run_workflow(app, patient, signals=[(answered, True)])


@virtual
async def test_without_the_journal_effects_happen_twice() -> None:
    with (
        without("journal"),
        pytest.raises(AssertionError, match="flight behaves differently if its node dies"),
    ):
        await run_workflow(app, flight)
