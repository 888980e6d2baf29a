"""The console's files reach users as they are."""

from __future__ import annotations

from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling.builders.wheel import WheelBuilder

ROOT = Path(__file__).parents[2]
FOLDER = "coterie/gateway/console"


@pytest.mark.slow
def test_the_wheel_has_every_file(tmp_path: Path) -> None:
    files = {file.name: file.read_bytes() for file in (ROOT / "src" / FOLDER).iterdir()}
    assert "index.html" in files
    [built] = WheelBuilder(str(ROOT)).build(directory=str(tmp_path), versions=["standard"])
    with ZipFile(built) as wheel:
        assert {name: wheel.read(f"{FOLDER}/{name}") for name in files} == files
