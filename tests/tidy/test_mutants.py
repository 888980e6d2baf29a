"""A mutant that no longer fits the code that it replaces is an error."""

from typing import Any

import pytest
from safeguards import fails_without
from safeguards.switches import BREAKERS, StaleMutantError
from safeguards.wrapping import around

from coterie import App


@pytest.mark.parametrize(
    "stale",
    [
        lambda patch: patch.setattr(App, "every", lambda _app, _seconds: None),
        lambda patch: around(patch, App, "every")(lambda _every, _app, _seconds: None),
        lambda patch: around(patch, App, "every")(lambda _every, _app, _seconds, **_options: None),
    ],
)
def test_a_stale_mutant_does_not_count_as_noticed(stale: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def use() -> None:
        try:
            App("any").every(1, 2)
        except TypeError as error:
            raise AssertionError from error

    monkeypatch.setitem(BREAKERS, "stale", stale)
    with pytest.raises(StaleMutantError), fails_without("stale"):
        use()
