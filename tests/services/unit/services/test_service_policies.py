"""Which policy applies to a method."""

from typing import Any

import pytest

from coterie.errors import InvalidConfiguration
from coterie.services import idempotent, policy
from coterie.services.policies import policy_of
from coterie.services.resilience import Policy
from coterie.services.spec import describe

pytestmark = pytest.mark.ci

OF_METHOD, OF_SERVICE = Policy(timeout_s=1.0), Policy(timeout_s=2.0)
OF_APP, OF_CLIENT = Policy(timeout_s=3.0), Policy(timeout_s=4.0)


class Shop:
    @idempotent
    @policy(OF_METHOD)
    async def buy(self, sku: str) -> None: ...

    async def look(self) -> None: ...


SPEC = describe(Shop, policy=OF_SERVICE)
PLAIN = describe(Shop)
BUY, LOOK = SPEC.methods["buy"], SPEC.methods["look"]


def test_method_marks_are_read_from_the_class() -> None:
    assert (BUY.idempotent, BUY.policy) == (True, OF_METHOD)
    assert (LOOK.idempotent, LOOK.policy) == (False, None)


@pytest.mark.parametrize(
    ("called", "app", "client", "expected"),
    [
        ((SPEC, BUY), OF_APP, OF_CLIENT, OF_CLIENT),
        ((SPEC, BUY), OF_APP, None, OF_METHOD),
        ((SPEC, LOOK), OF_APP, None, OF_SERVICE),
        ((PLAIN, LOOK), OF_APP, None, OF_APP),
        ((PLAIN, LOOK), None, None, Policy()),
    ],
)
def test_the_most_specific_policy_applies_as_a_whole(
    called: Any, app: Any, client: Any, expected: Policy
) -> None:
    assert policy_of(*called, client=client, app=app) == expected


def test_the_policy_decorator_refuses_other_types() -> None:
    with pytest.raises(InvalidConfiguration, match="requires a Policy"):
        policy(3)  # type: ignore[arg-type]
