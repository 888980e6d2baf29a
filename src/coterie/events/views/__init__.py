"""Views, windows and joins: stream processing on top of consumer groups.

The state of a view is in the Store, so a batch of events, the new results and the group's position are
committed together, and each event counts exactly once.

Start with `view`, which applies events. `operators` computes the results for one key, `windows` defines event
time and the watermark, `tables` holds the state, and `coordinator` closes windows and switches between
versions.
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
