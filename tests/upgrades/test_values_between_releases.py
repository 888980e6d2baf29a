"""Generated values get the same digests, bytes and refusals as in the previous release."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from releases import folder_of

from coterie._core.version import PREVIOUS_RELEASE

pytestmark = pytest.mark.ci


def outcomes(count: int, source: str) -> dict[str, dict[str, str]]:
    """Both releases run with this Python and its libraries, so that a seed draws the same value."""
    first = os.environ.get("COTERIE_TEST_SEED", "0")
    command = [
        sys.executable,
        "-Wignore",
        str(Path(__file__).with_name("random_values.py")),
        first,
        str(count),
    ]
    variables = os.environ | {"PYTHONPATH": source, "PYTHONHASHSEED": "0"}
    return json.loads(subprocess.check_output(command, env=variables))


@pytest.mark.parametrize("count", [600, pytest.param(5000, marks=pytest.mark.nightly)])
def test_a_value_is_digested_stored_and_refused_as_before(count: int) -> None:
    new = outcomes(count, "")
    assert new == outcomes(count, str(folder_of(PREVIOUS_RELEASE) / "checkout" / "src"))
    refused = [each for each in new.values() if "arrive" in each.get("stored", "")]
    stored = [each for each in new.values() if len(each.get("stored", "")) == 12]
    assert refused
    assert len(stored) > count / 2
