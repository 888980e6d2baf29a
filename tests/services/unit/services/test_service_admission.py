"""How limits are declared, and which declarations are refused."""

from collections.abc import AsyncIterator

import pytest

from coterie import App
from coterie.errors import InvalidConfiguration
from coterie.services import limit, priority, set_defaults
from coterie.services.resilience import QueueConfig
from coterie.services.spec import Admission, describe

pytestmark = pytest.mark.ci


class Shop:
    @limit(3, queue=QueueConfig(length=1))
    @priority(0)
    async def buy(self, sku: str) -> None: ...

    async def look(self) -> None: ...

    async def follow(self) -> AsyncIterator[int]:
        yield 1


def test_a_method_has_a_limit_of_its_own() -> None:
    buy, look = (describe(Shop).methods[name] for name in ("buy", "look"))
    assert (buy.admission, buy.priority) == (Admission(limit=3, queue=QueueConfig(length=1)), 0)
    assert (look.admission, look.priority) == (None, 1)


def test_an_invalid_limit_is_refused_at_the_declaration() -> None:
    with pytest.raises(InvalidConfiguration, match="limit must be between 1 and 1,000,000, got 0"):
        limit(0)
    with pytest.raises(InvalidConfiguration, match="a priority must be 0, 1, 2 or 3, got 4"):
        priority(4)
    with pytest.raises(InvalidConfiguration, match="limit must be between"):
        describe(Shop, limit=0)
    with pytest.raises(InvalidConfiguration, match="the app 'shop' sets queue= without limit="):
        set_defaults(App("shop"), queue=QueueConfig())

    class Streams:
        @limit(3)
        async def follow(self) -> AsyncIterator[int]:
            yield 1

    with pytest.raises(InvalidConfiguration, match=r"Streams\.follow is a stream"):
        describe(Streams)
