"""A value whose encoding would never end is refused wherever it enters, and sharing as such is allowed."""

from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel
from virtual import FaultyCluster, virtual

from coterie import App, CoterieError, step
from coterie._core.codec import codec_for

app = App("shapes")


@dataclass
class Pair:
    left: Any
    right: Any


class Model(BaseModel):
    left: Any
    right: Any


PAIRS = {
    "list": lambda part: [part, part],
    "tuple": lambda part: (part, part),
    "dict": lambda part: {"left": part, "right": part},
    "dataclass": lambda part: Pair(part, part),
    "model": lambda part: Model(left=part, right=part),
}


def endless(kind: str) -> Any:
    value: Any = []
    if kind == "cycle":
        value.append(value)
        return value
    for _ in range(40):
        value = PAIRS[kind](value)
    return value


async def take(value: Any) -> None: ...


async def give(kind: str) -> Any:
    return endless(kind)


taker, giver = app.task(name="taker")(take), app.task(name="giver")(give)


@app.workflow
async def pass_on(kind: str) -> None:
    await step(take, endless(kind))


@pytest.mark.parametrize("kind", [*PAIRS, "cycle"])
@virtual
async def test_an_endless_value_is_refused_with_the_limit(kind: str) -> None:
    async with FaultyCluster(app):
        for call in (lambda: taker(endless(kind)), lambda: giver(kind), lambda: pass_on(kind)):
            with pytest.raises(CoterieError, match=r"contains itself.*limit"):
                await call()


def test_a_value_may_share_its_parts() -> None:
    value = [[[1, 2]] * 400] * 400
    assert codec_for(Any).decode(codec_for(Any).encode(value)) == value
