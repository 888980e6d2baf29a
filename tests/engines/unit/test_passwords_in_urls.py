"""The errors about the URLs of the other engines show no password."""

import re

import pytest

from coterie._core.node.engines import open_engine
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import InvalidConfiguration

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("scheme", ["redis", "etcd", "kafka"])
@pytest.mark.parametrize("mark", "/?#[]")
async def test_a_password_that_was_not_escaped_is_refused_and_not_shown(scheme: str, mark: str) -> None:
    with pytest.raises(InvalidConfiguration) as refused:
        await open_engine(f"{scheme}://ann:one{mark}two@host/0", clock=SystemClock(), entropy=SystemEntropy())
    assert "write / as %2F" in str(refused.value)
    assert not {"one", "two"} & set(re.findall(r"\w+", str(refused.value)))
