"""Whoever uses the package sees the type of each public name, whichever checker they use."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling.builders.wheel import WheelBuilder

pytestmark = pytest.mark.nightly

HERE = Path(__file__).parent
PROGRAMS = [*HERE.glob("programs/*.py"), HERE.parent / "replicated/unit/crdt/five_programs.py"]

FOR_DJANGO = ("coterie.django.admin.", "coterie.django.models.", "coterie.django.migrations.")
"""Only Django uses these, and dictates their names and their form."""
FOR_SPARK = "coterie.integrations.spark."
"""The same for Spark, which only `make test-all` installs."""
FOR_CELERY = "coterie.celery.bootstep.CoterieNode"
"""Only Celery uses this, and dictates a base class whose metaclass has no types."""


def test_each_public_name_has_a_type() -> None:
    binaries = Path(sys.executable).parent
    command = [binaries / "basedpyright", "--verifytypes", "coterie", "--ignoreexternal", "--outputjson"]
    # It looks for the package where the first `python` on the path has it.
    environment = {**os.environ, "PATH": f"{binaries}{os.pathsep}{os.environ['PATH']}"}
    ran = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    symbols = json.loads(ran.stdout)["typeCompleteness"]["symbols"]
    # A package that it does not find has no symbols, and so none without a type.
    public = [
        symbol
        for symbol in symbols
        if symbol["isExported"] and not symbol["name"].startswith((*FOR_DJANGO, FOR_SPARK, FOR_CELERY))
    ]
    assert len(public) > 4000, ran.stdout[:1000] + ran.stderr[:1000]
    unclear = [symbol["name"] for symbol in public if not symbol["isTypeKnown"] or symbol["isTypeAmbiguous"]]
    assert not unclear, "\n".join(unclear)


@pytest.mark.parametrize("checker", [["mypy", "--strict"], ["basedpyright", "--pythonpath", sys.executable]])
def test_a_type_checker_reports_exactly_the_wrong_lines(checker: list[str], tmp_path: Path) -> None:
    """Each checker runs once, over all programs, since most of its time goes into reading Coterie."""
    wrong = set()
    for program in PROGRAMS:
        shutil.copy(program, tmp_path)
        lines = enumerate(program.read_text().splitlines(), 1)
        wrong |= {f"{program.name}:{number}" for number, line in lines if line.endswith("# wrong")}
    (tmp_path / "pyrightconfig.json").write_text('{"typeCheckingMode": "strict"}')
    command = [sys.executable, "-m", *checker, *(program.name for program in PROGRAMS)]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    assert set(re.findall(r"(\w+\.py:\d+):.* error:", output)) == wrong != set(), output


def test_the_wheel_has_the_types(tmp_path: Path) -> None:
    [built] = WheelBuilder(str(Path(__file__).parents[2])).build(
        directory=str(tmp_path), versions=["standard"]
    )
    with ZipFile(built) as wheel:
        stubs = {"coterie/_core/concurrency/synchronous/sync_types.pyi", "coterie/events/sync_types.pyi"}
        assert {"coterie/py.typed", *stubs} <= {*wheel.namelist()}
