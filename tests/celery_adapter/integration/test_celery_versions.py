"""Repeats this folder's tests with the oldest and the newest Celery. scripts/install.sh installs them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from requirements import not_tested

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

HERE = Path(__file__).parent


@pytest.mark.parametrize(("name", "version"), [("oldest", "5.3."), ("newest", "5.7.")])
def test_the_adapter_works_with_another_celery(tmp_path: Path, name: str, version: str) -> None:
    packages = Path(sys.prefix, "celery-versions", name)
    if not packages.exists():
        not_tested("other versions of Celery are not installed; run scripts/install.sh celery-versions")
    variables = os.environ | {"PYTHONPATH": str(packages)}
    found = subprocess.check_output([sys.executable, "-m", "celery", "--version"], env=variables, text=True)
    assert found.startswith(version)
    command = [sys.executable, "-m", "pytest", str(HERE.parent), f"--basetemp={tmp_path}"]
    command += [f"--ignore={__file__}", f"--ignore={HERE / 'test_celerys_own_suite.py'}"]
    command += [f"--ignore={HERE / 'test_flower.py'}"]
    subprocess.run(command, env=variables, check=True)
