"""Views, windows and joins: consumer groups whose state is in the Store.

`operators` computes, `view` applies events, and `coordinator` closes windows and switches versions.
"""

from .coordinator import coordinator_unit
from .operators import Join, Source, fold_over
from .view import View, ViewStatus
from .windows import Sliding, Tumbling

__all__ = ["Join", "Sliding", "Source", "Tumbling", "View", "ViewStatus", "coordinator_unit", "fold_over"]
