"""Two ways to change what a function does without touching its source."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from .switches import check_fit


def around(patch: pytest.MonkeyPatch, owner: object, name: str) -> Callable[[Callable[..., Any]], None]:
    """Replace the function `owner.name` with the decorated one, which gets the original as first argument."""
    original = getattr(owner, name)

    def install(wrapper: Callable[..., Any]) -> None:
        check_fit(original, partial(wrapper, original))
        patch.setattr(owner, name, lambda *args, **options: wrapper(original, *args, **options))

    return install


class Altered:
    """Reads like `inner`, except for the attributes that are given."""

    def __init__(self, inner: object, **attributes: object) -> None:
        self._inner = inner
        vars(self).update(attributes)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


async def await_nothing(*_args: object, **_options: object) -> None:
    """Stands in for an async function whose work is left out."""
