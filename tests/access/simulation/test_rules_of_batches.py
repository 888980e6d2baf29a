"""Rules apply to the inputs of a batch."""

import pytest
from virtual import FaultyCluster, virtual

from coterie import App, Principal, acting_as
from coterie.access import Role, allow, grant, restrict
from coterie.errors import NotFound, PermissionDenied

pytestmark = pytest.mark.ci


@virtual
async def test_access_rules_apply_to_each_input_of_a_batch_and_to_an_empty_batch() -> None:
    program = App("guarded")
    staff = grant(program, Role("staff"), to=["user:ann"])

    async def pay(cents: int) -> None: ...

    plain = restrict(program, program.task(name="plain")(pay), start=allow(staff))
    small = restrict(
        program, program.task(name="small")(pay), start=allow(staff, when=lambda q: q.arguments["cents"] < 10)
    )
    async with FaultyCluster(program):
        for who, task, inputs in (("eve", plain, []), ("eve", small, []), ("ann", small, [1, 50])):
            with acting_as(Principal("user", who)), pytest.raises(PermissionDenied):
                await task.map(inputs, chunk=2)
        with acting_as(Principal("user", "ann")):
            batch = await plain.map([1, 50])
        with acting_as(Principal("user", "eve")), pytest.raises(NotFound):
            await batch.cancel()
