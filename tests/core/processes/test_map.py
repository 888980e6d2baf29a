"""`Task.map` in real worker processes: an input that crashes or hangs its worker fails alone."""

import operator
from pathlib import Path

import pytest
from crunching import app, fail, filler, log_an_error, misbehave, note_once, note_twice, square

from coterie import Workflow
from coterie._core.tasks import chunks
from coterie.errors import InvalidArgument, TooLarge
from coterie.testing import Cluster
from coterie.types import Progress

pytestmark = pytest.mark.ci


async def test_only_the_bad_inputs_of_a_map_fail() -> None:
    guilty = {
        "segfault": "Segmentation fault",
        "exit": "SystemExit",
        "memory": "memory_mb of 300",
        "large": "more than 16 MiB",
        "type": "Expected `bytes`",
    }
    inputs = [each for how in (*guilty, "declared") for each in (f"before {how}", how)] + ["last"]
    async with Cluster(app, nodes=1, processes=2, lease_s=20):
        batch = await misbehave.map(inputs, chunk=100)
        found = dict(zip(inputs, [each async for each in batch.results()], strict=True))
        assert await batch.progress() == Progress(done=7, failed=6, total=13)
    assert found.pop("declared").size == 7
    for how, message in guilty.items():
        assert message in str(found.pop(how))
    assert found == {how: how.encode() for how in found}


async def test_the_call_in_a_slice_counts_as_an_attempt(tmp_path: Path) -> None:
    files = [tmp_path / name for name in ("first", "declared", "never", "retried", "last")]
    async with Cluster(app, nodes=1, processes=1, lease_s=20):
        found = [each async for each in (await fail.map([*map(str, files)], chunk=5)).results()]
    assert [each is None for each in found] == [True, False, False, False, True]
    assert [len(file.read_text().split()) for file in files] == [1, 1, 1, 2, 1]


async def test_a_single_attempt_is_not_repeated_when_a_worker_dies_or_hangs(tmp_path: Path) -> None:
    files = [tmp_path / name for name in ("first", "crash", "next", "hang", "last")]
    async with Cluster(app, nodes=1, processes=1, lease_s=20):
        await square(0)  # So that no timeout includes the start of the workers.
        found = [each async for each in (await note_once.map([*map(str, files)], chunk=5)).results()]
    assert found[::2] == [None] * 3
    assert "exited with code 1" in str(found[1])
    assert "took longer than" in str(found[3])
    assert [len(file.read_text().split()) for file in files] == [1] * 5


async def test_an_input_keeps_its_key_when_its_slice_runs_again(tmp_path: Path) -> None:
    files = [tmp_path / name for name in ("first", "crash", "last")]
    async with Cluster(app, nodes=1, processes=1, lease_s=20):
        first, _, last = [
            each async for each in (await note_twice.map([*map(str, files)], chunk=3)).results()
        ]
    assert first is last is None
    keys = [file.read_text().split() for file in files]
    assert [len(each) for each in keys] == [2, 3, 1]
    assert [len(set(each)) for each in keys] == [1, 1, 1]
    assert len({each[0] for each in keys}) == 3


async def test_an_error_that_a_worker_logs_shows_no_secret() -> None:
    async with Cluster(app, nodes=1, processes=1, lease_s=20):
        lines = [await log_an_error("4f9a1c77")]
        lines += [each async for each in (await log_an_error.map(["e2b84f9a"])).results()]
    assert all(line.endswith("cannot use (secret)") for line in lines)


@pytest.mark.parametrize("workers", [0, 2])
def test_synchronous_code_can_map_many_inputs(workers: int) -> None:
    count = 50_000 if workers else 50
    with Cluster(app, nodes=1, processes=workers, lease_s=20).sync:
        batch = square.sync.map((n for n in range(count)), id="all")
        assert batch.reduce(operator.add, 0) == sum(n * n for n in range(count))
        assert next(iter(square.sync.batch("all").results())) == 0


async def test_the_results_of_a_chunk_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "_MAX_BYTES", 1 << 20)
    async with Cluster(app, nodes=1, lease_s=20):
        found = [each async for each in (await filler.map([5 << 20, 1, 2], chunk=2)).results()]
        assert [type(each) for each in found] == [bytes, TooLarge, bytes]
        with pytest.raises(InvalidArgument, match="map passes one argument"):
            await app.declared(Workflow)["pid"].map([1])
