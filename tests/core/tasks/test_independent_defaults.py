"""Setting one field of an object of options changes no other."""

import pytest
from virtual import virtual

from coterie import App, Retry, SchedulePolicy, step
from coterie.errors import RemoteError
from coterie.testing import Cluster


@pytest.mark.parametrize(("use", "expected"), [("task", 10), ("step", 10), ("map", 3)])
@virtual
async def test_a_longer_backoff_keeps_the_number_of_attempts(use: str, expected: int) -> None:
    app = App("shop")
    retry = Retry(base_s=5)
    attempts = []

    async def fail(number: int) -> int:
        attempts.append(number)
        raise ValueError

    task = app.task(retry=retry)(fail)

    @app.workflow
    async def flow(number: int) -> int:
        return await step(fail, number, retry=retry, key=number)

    async def run() -> int:
        if use == "map":
            return await (await task.map([1])).reduce(max, 0)
        return await (task if use == "task" else flow).run(1)

    async with Cluster(app, nodes=1):
        with pytest.raises(RemoteError):
            await run()
    assert len(attempts) == expected


def test_a_frequent_schedule_keeps_its_short_grace_period() -> None:
    @App("shop").every(5, policy=SchedulePolicy(missed="skip"))
    async def refresh() -> None: ...

    assert refresh.policy.grace_s == 5
