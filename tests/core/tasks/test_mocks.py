"""A test replaces a step or a task by a mock, whose results are any objects."""

import sys
from dataclasses import dataclass
from decimal import Decimal
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from coterie import App, sleep, step
from coterie.errors import Parked
from coterie.testing import Cluster

app = App("mocked")
HERE = sys.modules[__name__]


@dataclass
class Quote:
    price: Decimal


async def ask(number: int) -> list[Quote]:
    raise NotImplementedError


def ask_plainly(number: int) -> list[Quote]:
    raise NotImplementedError


@app.task
async def ask_later(number: int) -> list[Quote]:
    raise NotImplementedError


@app.workflow
async def compare(name: str) -> str:
    quotes = [await step(getattr(HERE, name), number) for number in range(2)]
    await sleep(86400)  # So the results are replayed.
    return repr(quotes)


async def test_a_lambda_in_place_of_a_step_is_told_to_become_a_mock(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(app, nodes=1) as cluster:
        monkeypatch.setattr(HERE, "ask", lambda number: number)
        with pytest.raises(Parked, match=r"Mock\(side_effect="):
            await compare.run("ask")
        monkeypatch.setattr(HERE, "ask", MagicMock(side_effect=lambda number: number))
        run = await compare.start("ask")
        await cluster.advance(86400)
        assert await run.result() == "[0, 1]"


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("ask", {}),
        ("ask", {"autospec": True}),
        ("ask_plainly", {}),
        ("ask_plainly", {"autospec": True}),
        ("ask_later", {}),
        ("ask_later", {"new_callable": AsyncMock}),
        ("ask_later", {"autospec": True}),
    ],
    ids=str,
)
async def test_a_mock_returns_any_objects(name: str, options: dict[str, object]) -> None:
    answers = [[Quote(Decimal("1.5"))], (MagicMock(), {1, 2})]
    with patch.object(HERE, name, side_effect=[OSError("busy"), *answers], **options) as mock:
        async with Cluster(app, nodes=1) as cluster:
            run = await compare.start(name)
            await cluster.advance(2 * 86400)
            assert (await run.status()).status == "done"
            assert await run.result() == repr(answers)
    assert mock.call_count == 3
