"""Paths and numpy's scalars are values: in runs and maps, in digests, in schemas, and between versions."""

import math
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any

import numpy as np
import pytest
from virtual import virtual

from coterie import App, step
from coterie._core.codec import codec_for
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.services.http.schemas import Schemas
from coterie.testing import Cluster
from coterie.testing.review.type_changes import unreadable

pytestmark = pytest.mark.ci


@dataclass(frozen=True)
class Scan:
    source: Path = Path("/in")
    pages: int = 0


app = App("values")
files = app.map("files", dict[Path, PureWindowsPath])
scores = app.map("scores", list[float])


def count_pages(scan: Scan) -> np.int32:
    return np.int32(scan.pages + 1)


@app.workflow
async def convert(scan: Scan, target: PurePosixPath, scale: float) -> tuple[Path, int, float]:
    pages = await step(count_pages, scan)
    assert type(pages) is np.int32
    return scan.source / target, pages, np.float32(scale)


@app.task
async def accept(value: Any) -> None:
    pass


@virtual
async def test_they_are_arguments_and_results_with_the_digests_of_standard_values() -> None:
    async with Cluster(app, nodes=1):
        starter = convert.options(id="a")
        result = await starter.run(Scan(pages=np.int64(0)), PurePosixPath("a.pdf"), np.float64(0.5))
        assert result == (Path("/in/a.pdf"), 1, 0.5)
        assert [*map(type, result[1:])] == [int, float]
        assert await starter.run(Scan(), "a.pdf", 0.5) == result


@virtual
async def test_they_are_values_in_maps() -> None:
    async with Cluster(app, nodes=1):
        await files.put("a", {Path("a"): PureWindowsPath("C:/a")})
        assert await files.get("a") == {Path("a"): PureWindowsPath("C:/a")}
        await scores.put("a", [np.float32(0.5), np.float64("nan")])
        half, missing = await scores.get("a")
        assert half == 0.5
        assert math.isnan(missing)


@pytest.mark.parametrize("value", [np.datetime64("2030-01-01"), np.longdouble(1), object()])
@virtual
async def test_other_values_are_refused_without_a_word_about_orms(value: object) -> None:
    async with Cluster(app, nodes=1):
        with pytest.raises(InvalidArgument, match="cannot be sent or stored") as refusal:
            await accept(value)
    assert "ORM" not in str(refusal.value)


def test_another_type_is_refused_without_a_word_about_orms() -> None:
    def load(generator: np.random.Generator) -> None: ...

    with pytest.raises(InvalidConfiguration, match="use a dataclass") as refusal:
        App("arrays").task(load)
    assert "ORM" not in str(refusal.value)


def test_json_and_its_schema_have_the_standard_values() -> None:
    codec = codec_for(Scan)
    assert codec.encode_json(Scan(pages=np.int8(2))) == b'{"source":"/in","pages":2}'
    assert codec.decode_json('{"source": "a"}') == Scan(Path("a"))
    schemas = Schemas([Scan, np.float32], [], for_protobuf=False)
    assert schemas.components["Scan"]["properties"]["source"] == {"type": "string", "default": "/in"}
    assert schemas.of_argument(np.float32) == {"type": "number"}
    for tp, text in ((Path, "1"), (np.uint8, "300")):
        with pytest.raises(InvalidArgument):
            codec_for(tp).decode_json(text)


@pytest.mark.parametrize(
    ("reader", "writer", "is_compatible"),
    [
        (Path, str, True),
        (str, Path, True),
        (float, np.int64, True),
        (Path, int, False),
        (int, np.float32, False),
    ],
)
def test_versions_are_compared_by_the_standard_types(reader: type, writer: type, is_compatible: bool) -> None:
    problems = list(unreadable(codec_for(reader).info, codec_for(writer).info))
    assert (not problems) == is_compatible


def test_coterie_does_not_import_numpy() -> None:
    program = "import sys, coterie; coterie.App('a').map('a', int); sys.exit('numpy' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
