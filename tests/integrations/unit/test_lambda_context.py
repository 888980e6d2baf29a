"""A Lambda handler finds in its context what AWS's own runtime puts there."""

from typing import Any

import pytest
from awslambdaric.lambda_context import LambdaContext

from coterie.integrations.aws import invoke

pytestmark = pytest.mark.nightly


def handler(event: object, context: Any) -> list[object]:
    context.log("hello")
    names = [name for name in dir(context) if not name.startswith("_")]
    identity = context.identity
    return [names, identity.cognito_identity_id, identity.cognito_identity_pool_id, context.tenant_id]


def test_the_context_has_all_that_the_real_one_has(capsys: pytest.CaptureFixture[str]) -> None:
    assert invoke(f"{__name__}.handler", {}) == handler({}, LambdaContext("id", None, None, 0))
    assert capsys.readouterr().out == "hellohello"
