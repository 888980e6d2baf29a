"""Topics: events that are kept, and given to each group of subscribers.

The events are in the Log. The progress of each group is in the Store, so that an event, what its handler
writes and what it publishes are one commit, whatever engine has the Log.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .api import *
else:
    from ..loading import names_of

    __getattr__ = names_of(f"{__name__}.api")
