"""Ends the servers that the tests of this folder have shared."""

from collections.abc import Iterator

import pytest
import servers


@pytest.fixture(scope="package", autouse=True)
def _servers() -> Iterator[None]:
    """Idle servers would use the processor for the rest of the run."""
    yield
    servers.stop_all(keep_postgres=True)
