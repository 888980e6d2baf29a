"""Which networks this machine can have."""

import pytest
from lab.servers import NetworkKind
from requirements import require_network_namespaces


@pytest.fixture(params=["proxy", "namespaces"])
def network(request: pytest.FixtureRequest) -> NetworkKind:
    if request.param == "namespaces":
        require_network_namespaces()
    return request.param
