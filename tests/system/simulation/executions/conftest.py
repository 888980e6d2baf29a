"""Tests of executions run without logs."""

import logging
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def no_logs() -> Iterator[None]:
    """Thousands of expected tracebacks would take longer than the runs."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)
