"""The role in `manage` reaches the runs of others."""

import pytest
from virtual import on_cluster

from coterie import App, acting_as
from coterie._core.ports.context import Principal
from coterie.access import ANYONE, Role, grant, restrict
from coterie.errors import NotFound

app = App("office")
clerk = grant(app, Role("clerk"), to=["user:clara"])


@restrict(app, start=ANYONE, manage=clerk)
@app.workflow
async def errand() -> None: ...


@on_cluster(app)
async def test_a_caller_sees_only_the_runs_that_it_may_use() -> None:
    for name in ("ada", "bob"):
        with acting_as(Principal("user", name)):
            await errand.options(id=name).run()
    with acting_as(Principal("user", "ada")):
        assert [each.id for each in await errand.find()] == ["ada"]
        with pytest.raises(NotFound):
            await errand.handle("bob").status()
    with acting_as(Principal("user", "clara")):
        assert sorted(each.id for each in await errand.find()) == ["ada", "bob"]
