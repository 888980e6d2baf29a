"""Actors: objects with a key and durable state, which handle one message at a time.

The block combines three others. An actor type is a service, so it has the same wire format, rules and HTTP
routes. Its state is a strong map. Nodes share its partitions the way they share those of a consumer group.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .api import *
else:
    from ..loading import names_of

    __getattr__ = names_of(f"{__name__}.api")
