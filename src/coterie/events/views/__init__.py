"""Views, windows and joins: consumer groups whose state is in the Store.

`operators` computes, `view` applies events, and `coordinator` closes windows and switches versions.
"""

from .coordinator import check_version, coordinator_unit
from .operators import ViewSource, fold_over, join_over
from .view import BaseView, Views, ViewStatus, is_group_of_view
from .windows import Hopping, Latest, SessionWindow, Sliding, Tumbling

__all__ = [
    "BaseView",
    "Hopping",
    "Latest",
    "SessionWindow",
    "Sliding",
    "Tumbling",
    "ViewSource",
    "ViewStatus",
    "Views",
    "check_version",
    "coordinator_unit",
    "fold_over",
    "is_group_of_view",
    "join_over",
]
