"""Which networks this machine can have."""

from __future__ import annotations

import pytest
from requirements import require_network_namespaces

from lab.servers import NetworkKind


@pytest.fixture(params=["proxy", "namespaces"])
def network(request: pytest.FixtureRequest) -> NetworkKind:
    if request.param == "namespaces":
        require_network_namespaces()
    return request.param
