"""The example of the CAP theorem passes its own checks, and prints both sides of the partition."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly

EXAMPLE = Path(__file__).parents[2] / "examples/cap.py"


def test_a_strong_map_refuses_in_a_partition_and_an_eventual_map_converges() -> None:
    assert subprocess.check_output([sys.executable, EXAMPLE], text=True).splitlines() == [
        "While sydney is cut off:",
        "  berlin  strong stock: sold     eventual cart: milk, tea",
        "  paris   strong stock: sold     eventual cart: milk, tea",
        "  sydney  strong stock: refused  eventual cart: honey",
        "After the partition:",
        "  berlin  strong stock: 1 left   eventual cart: honey, milk, tea",
        "  paris   strong stock: 1 left   eventual cart: honey, milk, tea",
        "  sydney  strong stock: 1 left   eventual cart: honey, milk, tea",
    ]
