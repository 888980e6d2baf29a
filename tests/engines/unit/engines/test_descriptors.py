"""An engine is found by its descriptor alone, and its client library is needed only where it is used."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import descriptor_pool

from coterie._core.engines import all_engines, find_engine, load_reference
from coterie._core.node.engines import open_engine
from coterie._core.system import SystemClock, SystemEntropy
from coterie.engines.etcd.messages import RangeRequest
from coterie.errors import InvalidConfiguration

DESCRIPTOR = """
from coterie._core.ports import EngineDescriptor

ENGINE = EngineDescriptor(
    name="toy",
    aliases=("toys",),
    open="toy_engine.engine:open_engine",
    guarantees="coterie._core.engines.memory.guarantees:CONFIGURATIONS",
    requirement="toy-engine[client]",
)
"""
ENGINE = """
import toy_client
from coterie._core.engines.memory.engine import MemoryEngine

async def open_engine(url, *, clock, entropy):
    return MemoryEngine(clock=clock)
"""
FILES = {
    "toy_engine/__init__.py": DESCRIPTOR,
    "toy_engine/engine.py": ENGINE,
    "toy_engine-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: toy-engine\nVersion: 1.0\n",
    "toy_engine-1.0.dist-info/entry_points.txt": "[coterie.engines]\ntoy = toy_engine:ENGINE\n",
}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder of packages, with one that adds the engine `toy`. Its client library is not there."""
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


async def opened(url: str) -> Any:
    return await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())


async def test_another_package_adds_an_engine_by_its_descriptor(site: Path) -> None:
    with pytest.raises(InvalidConfiguration, match=r"'toy' needs .*'toy_client'.*'toy-engine\[client\]'"):
        await opened("toys://here")
    (site / "toy_client.py").touch()
    engine = await opened("toys://here")
    assert await engine.store.get("key") is None
    await engine.close()
    with pytest.raises(InvalidConfiguration, match=r"'quux'.*postgres.*toys"):
        find_engine("quux:")


@pytest.mark.ci
@pytest.mark.parametrize(
    "engine",  # Only the last tier compiles the driver of Cassandra.
    [pytest.param(each, marks=[pytest.mark.nightly] * (each.name == "cassandra")) for each in all_engines()],
    ids=lambda engine: engine.name,
)
def test_every_reference_of_an_engine_descriptor_can_be_loaded(engine: Any) -> None:
    references = engine.open, engine.describe, engine.open_topic, engine.open_rows, engine.guarantees
    for reference in references:
        assert not reference or load_reference(engine, reference) is not None


@pytest.mark.nightly
def test_client_libraries_are_needed_only_where_they_are_used() -> None:
    program = """
import sys
# As if they were not installed.
clients = ["aiormq", "asyncpg", "cassandra", "confluent_kafka", "google", "grpc", "redis"]
sys.modules.update(dict.fromkeys(clients))
from coterie._core.engines import all_engines, engines_that_outlive, load_reference
from coterie._core.ports import Durability

assert len(engines_that_outlive(Durability.PROCESS_CRASH)) == 7
for engine in all_engines():
    try:
        load_reference(engine, engine.open or engine.open_topic or engine.open_rows)
    except Exception as error:
        print(error)
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    hints = [line.partition("pip install ")[2].rstrip(")") for line in ran.stdout.splitlines()]
    assert sorted(hints) == [
        f"'coterie[{name}]'"
        for name in ("cassandra", "etcd", "kafka", "postgres", "rabbitmq", "redis", "spanner")
    ]


@pytest.mark.nightly
def test_etcd_without_protobuf_names_its_extra() -> None:
    program = """
import sys
sys.modules["google.protobuf"] = None
from coterie._core.engines import find_engine, load_reference

engine = find_engine("etcd://here")
load_reference(engine, engine.open)
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "pip install 'coterie[etcd]'" in ran.stderr


def test_etcd_declares_nothing_in_the_global_pool_of_protobuf() -> None:
    assert RangeRequest.DESCRIPTOR.file.pool is not descriptor_pool.Default()
