"""Each process has its own order of sets, wherever real processes have."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie.testing.simulation import World, run

pytestmark = pytest.mark.ci

PROGRAM = """
import dataclasses, enum

NAMES = ["tea", "cup", "pot", "tray", "spoon", "sugar", "milk", "jug"]
Colour = enum.Enum("Colour", NAMES)

@dataclasses.dataclass(frozen=True)
class Item:
    name: object

class Name(str):
    def __hash__(self):
        return hash(str(self))

class Room:
    def join(self, guests):
        return type(guests).__name__

def looped(items):
    for item in items:
        yield item

def changed(items):
    try:
        for item in items:
            items.add(item * 2)
    except RuntimeError:
        return "raised"

async def main(found):
    found.append(repr(({expression})))
"""


@pytest.fixture(autouse=True)
def _own_modules() -> Iterator[None]:
    yield
    sys.modules.pop("walks", None)


def on_hosts(expression: str, folder: Path) -> list[str]:
    """Return the value of `expression` in seven processes."""
    (folder / "walks.py").write_text(PROGRAM.replace("{expression}", expression))
    found: list[str] = []

    async def main(world: World) -> None:
        for name in "abcdefa":
            await world.start(name, "walks:main", found, path=[str(folder)])

    run(main)
    return found


@pytest.mark.nightly
@pytest.mark.parametrize(
    "expression",
    [
        "list(looped({'a', 'b', 'c', 'd', 'e'}))",
        "[each for each in {name for name in NAMES}]",
        "[*frozenset(NAMES)]",
        "tuple(dict.fromkeys(NAMES).keys() - {'tea'})",
        "','.join(set(NAMES))",
        "next(iter(set(NAMES)))",
        "set(NAMES).pop()",
        "[*each for each in [set(NAMES)]]",
        "min(set(NAMES), key=bool)",
        "list(set(enumerate(NAMES)))",
        "list(set(Colour))",
        "list({Item(name) for name in NAMES})",
        "hash('tea') % 1000",
    ],
)
def test_set_order_differs_between_simulated_processes_and_is_repeatable(
    expression: str, tmp_path: Path
) -> None:
    found = on_hosts(expression, tmp_path)
    assert len(set(found)) > 1
    assert on_hosts(expression, tmp_path) == found


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("list({3, 1, 2}), {3, 1, 2}.pop(), hash(7)", ([1, 2, 3], 1, 7)),
        ("list(set(NAMES)) == [*set(NAMES)], len(list(set(NAMES)))", (True, 8)),
        ("sorted({'b', 'a'}), max({'a'}, {'a', 'b'}, key=len) == {'a', 'b'}", (["a", "b"], True)),
        ("Room().join({'a'}), type({'a'}) is set, ['a'].pop(), {'a': 1}.pop('a')", ("set", True, "a", 1)),
        ("Name('tea') in {'tea'}", True),
        ("changed({'a', 'b'})", "raised"),
    ],
)
def test_simulated_sets_otherwise_behave_as_in_python(expression: str, value: object, tmp_path: Path) -> None:
    assert set(on_hosts(expression, tmp_path)) == {repr(value)}
