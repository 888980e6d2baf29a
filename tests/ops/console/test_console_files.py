"""The console's files reach users as they are."""

import re
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling.builders.wheel import WheelBuilder

from coterie._core.runs.state import Status

ROOT = Path(__file__).parents[3]


@pytest.mark.ci
def test_the_wheel_has_every_file(tmp_path: Path) -> None:
    source = ROOT / "src"
    files = {str(file.relative_to(source)): file.read_bytes() for file in source.glob("coterie/**/console/*")}
    assert {"coterie/_ops/console/index.html", "coterie/events/console/topics.page.js"} <= {*files}
    [built] = WheelBuilder(str(ROOT)).build(directory=str(tmp_path), versions=["standard"])
    with ZipFile(built) as wheel:
        assert {name: wheel.read(name) for name in files} == files


def test_no_two_files_have_the_same_name() -> None:
    """All folders are served under one path, so one of the two would be hidden."""
    names = [file.name for file in ROOT.glob("src/coterie/**/console/*")]
    assert len(names) == len(set(names))


def test_the_admin_of_django_has_the_same_shapes_for_states() -> None:
    def symbols(file: str) -> dict[str, str]:
        text = (ROOT / "src/coterie" / file).read_text()
        return dict(re.findall(r'id="icon-(\w+)"[^>]*>\s*<path d="([^"]+)"', text))

    console = symbols("_ops/console/index.html")
    admin = symbols("django/templates/admin/coterie/icons.html")
    assert admin.keys() >= {*Status}
    assert admin.items() <= console.items()
    assert len(set(console.values())) == len(console)
