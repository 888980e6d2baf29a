"""Views, windows and joins: consumer groups whose state is in the Store.

`operators` computes, `view` applies events, and `coordinator` closes windows and switches versions.
"""

from .coordinator import check_version, coordinator_unit
from .operators import Source, fold_over, join_over
from .view import View, ViewStatus, is_group_of_view
from .windows import Hopping, Latest, SessionWindow, Sliding, Tumbling

__all__ = [
    "Hopping",
    "Latest",
    "SessionWindow",
    "Sliding",
    "Source",
    "Tumbling",
    "View",
    "ViewStatus",
    "check_version",
    "coordinator_unit",
    "fold_over",
    "is_group_of_view",
    "join_over",
]
