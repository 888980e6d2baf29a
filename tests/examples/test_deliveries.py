"""The bakery names the delivery that the mill has rewritten."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly

EXAMPLE = Path(__file__).parents[2] / "examples" / "deliveries.py"


def test_the_deliveries_example_names_the_rewritten_record(tmp_path: Path) -> None:
    assert subprocess.check_output([sys.executable, EXAMPLE], cwd=tmp_path, text=True).splitlines() == [
        "The bakery checks: all is as it was",
        "The mill has rewritten its books. By its own check, 3 entries are intact.",
        "The bakery checks: tuesday was 350 kg, and is 530 kg now",
    ]
