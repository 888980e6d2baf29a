"""Records the operations of clients, and checks such histories against consistency models.

A history is a sequence of records shaped like Jepsen's, which comes from a `Recorder` or from a file of JSON
lines. `check(history, "register")` returns a `Verdict`: ok, inconclusive, or violated with a minimal witness
(the operations that show the violation). The checkers are pure functions, so they work on a history from any
system.

Start with `operations`, which defines histories, and then `registry`, which lists the models.
"""

from .evidence import Evidence
from .jsonlines import decode_history, encode_history, merge_histories, read_history, write_history
from .operations import NEVER, History, HistoryRecord, Interval
from .recorder import Recorder, Running
from .registry import MODELS, Model, check
from .verdict import Verdict

__all__ = [
    "MODELS",
    "NEVER",
    "Evidence",
    "History",
    "HistoryRecord",
    "Interval",
    "Model",
    "Recorder",
    "Running",
    "Verdict",
    "check",
    "decode_history",
    "encode_history",
    "merge_histories",
    "read_history",
    "write_history",
]
