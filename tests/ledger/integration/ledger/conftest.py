"""Processes that end with their test."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
sys.path += [str(ROOT / "tests/ledger/simulation/ledger"), str(ROOT / "examples")]

from foreign_programs import Programs  # noqa: E402


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    with ExitStack() as stack:
        yield Programs(tmp_path, stack)
