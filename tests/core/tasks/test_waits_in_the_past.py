"""A wait that was computed to lie in the past counts as zero. Timeouts of runs and steps must be positive."""

import math

import pytest
from virtual import on_cluster

from coterie import App, receive, step
from coterie.errors import InvalidArgument

app = App("clinic")
withdrawn = app.signal("withdrawn", str)


@app.task
async def remind() -> str:
    return "reminded"


@app.workflow
async def book() -> tuple[str, str | None, str | None]:
    reminded = await step(remind.options(after_s=-3600))
    return reminded, await receive(withdrawn), await receive(withdrawn, timeout_s=-3600)


@on_cluster(app)
async def test_a_negative_delay_or_wait_for_a_signal_ends_at_once() -> None:
    run = await book.start()
    await run.signal(withdrawn, "ill")
    assert await run.result() == ("reminded", "ill", None)


@pytest.mark.parametrize("options", [{"after_s": math.nan}, {"after_s": math.inf}, {"timeout_s": -1}])
def test_other_invalid_times_are_refused(options: dict[str, float]) -> None:
    with pytest.raises(InvalidArgument):
        remind.options(**options)
