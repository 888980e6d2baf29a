"""A value whose encoding would never end is refused wherever it enters, and sharing as such is allowed."""

import re
import tracemalloc
from dataclasses import dataclass
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel
from virtual import FaultyCluster, virtual

from coterie import App, CoterieError, step
from coterie._core.codec import codec_for


@dataclass
class Pair:
    left: Pair | list[int]
    right: Pair | list[int]


class Model(BaseModel):
    left: Model | None
    right: Model | None


PAIRS = {
    "list": lambda part: [part, part],
    "tuple": lambda part: (part, part),
    "dict": lambda part: {"left": part, "right": part},
    "dataclass": lambda part: Pair(part, part),
    "model": lambda part: Model(left=part, right=part),
}


def endless(kind: str) -> Any:
    value: Any = None if kind == "model" else []
    if kind == "cycle":
        value.append(value)
        return value
    for _ in range(40):
        value = PAIRS[kind](value)
    return value


TYPES = {"dataclass": Pair, "model": Model}


async def take(value: Any) -> None: ...


async def calls_with(value: Any, tp: Any) -> list[CoterieError]:
    """Return the errors for a value as a task's argument, as its result, and as a step's argument."""
    app = App("shapes")

    @app.task
    async def taker(value: tp) -> None: ...

    @app.task
    async def giver() -> tp:
        return value

    @app.workflow
    async def pass_on() -> None:
        await step(take, value)

    errors = []
    async with FaultyCluster(app):
        for call in (lambda: taker(value), giver, pass_on):
            with pytest.raises(CoterieError) as refusal:
                await call()
            errors.append(refusal.value)
    return errors


@pytest.mark.ci
@pytest.mark.parametrize("kind", [*PAIRS, "cycle"])
@virtual
async def test_an_endless_value_is_refused_with_the_limit(kind: str) -> None:
    for error in await calls_with(endless(kind), TYPES.get(kind, Any)):
        assert re.search(r"contains itself.*limit", str(error))


class Mail(BaseModel):
    text: str


class CheckedMails(BaseModel):
    texts: list[Annotated[str, AfterValidator(str)]]


@dataclass
class Letter:
    text: str


TEXT = "x" * 2**20
SHARED = {
    "texts": (list[str], [TEXT] * 5000),
    "bytes in tuples": (list[tuple[int, bytes]], list(enumerate([TEXT.encode()] * 5000))),
    "keys": (list[dict[str, int]], [{TEXT: 1}] * 5000),
    "any": (Any, [{"text": TEXT}] * 5000),
    "dataclasses": (list[Letter], [Letter(TEXT)] * 5000),
    "models": (list[Mail], [Mail(text=TEXT)] * 5000),
    "a model with a validator": (CheckedMails, CheckedMails.model_construct(texts=[TEXT] * 5000)),
    "another type": (int, [TEXT] * 5000),
}


@pytest.mark.parametrize("kind", SHARED)
@virtual
async def test_a_text_that_is_shared_too_often_is_refused_before_it_is_copied(kind: str) -> None:
    tp, value = SHARED[kind]
    tracemalloc.start()
    try:
        errors = await calls_with(value, tp)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert all("64 MiB" in str(error) for error in errors)
    assert peak < 50 * 2**20


def test_a_value_may_share_its_parts() -> None:
    value = [[[1, 2]] * 400] * 400
    assert codec_for(Any).decode(codec_for(Any).encode(value)) == value
