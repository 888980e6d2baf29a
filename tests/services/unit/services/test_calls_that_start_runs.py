"""The start of a run is an effect of the call that makes it."""

import pytest
from virtual import on_cluster

from coterie import App
from coterie.errors import NotFound, Outcome
from coterie.services import client, service

pytestmark = pytest.mark.ci

app = App("desk")
effects: list[str] = []


@app.workflow
async def later() -> None: ...


@service(app)
class Desk:
    async def order(self) -> None:
        effects.append("order")
        await later.options(after_s=3600).start()
        await later.handle("never started").result()


desk = client(app, Desk)


@on_cluster(app)
async def test_code_that_has_started_a_run_does_not_count_as_safe_to_retry() -> None:
    effects.clear()
    with pytest.raises(NotFound) as caught:
        await desk.order()
    assert (caught.value.outcome, effects) == (Outcome.UNKNOWN, ["order"])
