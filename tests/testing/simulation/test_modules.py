"""Each host has its own copy of every module of a program, and finds it in every way."""

import asyncio
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from coterie.testing.simulation import World, run

pytestmark = pytest.mark.ci

PROGRAM = {
    "many_files/__init__.py": "",
    "many_files/main.py": """
import importlib, pickle, sys, typing
import many_files.state
from . import state
from .model import Order
import beside_it

async def main(name):
    from many_files.state import seen
    seen.append(name)
    beside_it.seen.append(name)
    late = importlib.import_module("many_files.late")
    assert late.state is state is many_files.state
    assert sys.modules["many_files.state"].seen is seen
    assert type(pickle.loads(pickle.dumps(Order("tea")))) is Order
    assert typing.get_type_hints(Order)["next"] == Order | None
    print(name, seen, beside_it.seen, late.seen)
""",
    "many_files/state.py": "seen = []",
    "many_files/late.py": "from . import state\nseen = list(state.seen)",
    "many_files/model.py": """
from dataclasses import dataclass

@dataclass
class Order:
    sku: str
    next: Order | None = None
""",
    "many_files/metered.py": """
from prometheus_client import REGISTRY, Counter

orders = Counter("orders", "Orders that were placed.")

async def main():
    orders.inc()
    assert REGISTRY.get_sample_value("orders_total") == 1
""",
    "beside_it.py": "seen = []",
}


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[Path]:
    for name, text in PROGRAM.items():
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    monkeypatch.syspath_prepend(str(tmp_path))
    yield tmp_path
    for name in [name for name in sys.modules if name.startswith(("many_files", "beside_it"))]:
        del sys.modules[name]


@pytest.mark.nightly
def test_each_host_has_its_own_copy_of_all_modules_of_the_program(
    program: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    import beside_it  # type: ignore[import-not-found]

    async def main(world: World) -> None:
        for name in ("a", "b"):
            await world.start(name, "many_files.main:main", name)
            await world.wait(name)
        import beside_it as again

        assert again is beside_it
        assert sys.modules["beside_it"].seen is beside_it.seen

    run(main)
    assert capsys.readouterr().out == "a ['a'] ['a'] ['a']\nb ['b'] ['b'] ['b']\n"
    assert beside_it.seen == []
    assert sys.modules["beside_it"] is beside_it


def test_a_host_can_run_another_version_of_the_program(program: Path, tmp_path: Path) -> None:
    old = tmp_path / "old"
    old.mkdir()
    (old / "beside_it.py").write_text("async def main(found): found.append('old')")
    (program / "beside_it.py").write_text("async def main(found): found.append('new')")
    found: list[str] = []

    async def main(world: World) -> None:
        await world.start("a", "beside_it:main", found, path=str(old))
        await world.start("b", "beside_it:main", found)
        world.restart("a", path=())
        await asyncio.sleep(1)
        world.restart("a")
        await asyncio.sleep(1)
        world.restart("b", path=[str(old)])
        await asyncio.sleep(1)

    run(main)
    assert found == ["old", "new", "new", "new", "old"]


@pytest.mark.usefixtures("program")
def test_each_host_can_register_the_same_metric() -> None:
    async def scenario(world: World) -> None:
        for name in ("one", "other"):
            await world.start(name, "many_files.metered:main")
            await world.wait(name)

    run(scenario)
