from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from attack_hosts import Hosts
from requirements import require_network_namespaces


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[Hosts]:
    require_network_namespaces()
    async with AsyncExitStack() as stack:
        yield Hosts(tmp_path, stack)
