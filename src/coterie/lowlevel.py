"""The building blocks of an extension. The contract of an engine is in `coterie.engines.api`.

Applications rarely need these names, and any release before 1.0 may change them. Each name is used by a
tested example.
"""

from ._core.engines import find_engine, keeps_events
from ._core.kernel.authorization import Authorize
from ._core.kernel.runtime import Runtime
from ._core.kernel.settings.config import Settings, setting
from ._core.maps.draft import Draft
from ._core.maps.staged import Destination, Serialized, Staged
from ._core.node.engines import open_engine
from ._core.node.extensions import Extension
from ._core.node.target import load_app
from ._core.ports.context import bound
from ._core.ports.store import Commit, Entry, Put
from ._core.ranges import Range
from ._core.storage.reading import read_all
from ._ops.admin.registry import Columns, action, find_declared, query
from ._ops.doctor.checks import DoctorCheck, DoctorChecks, Finding
from ._ops.doctor.diagnosis import Facts
from ._ops.http.app import Gateway, Route
from ._ops.http.exchange import Exchange

__all__ = [
    "Authorize",
    "Columns",
    "Commit",
    "Destination",
    "DoctorCheck",
    "DoctorChecks",
    "Draft",
    "Entry",
    "Exchange",
    "Extension",
    "Facts",
    "Finding",
    "Gateway",
    "Put",
    "Range",
    "Route",
    "Runtime",
    "Serialized",
    "Settings",
    "Staged",
    "action",
    "bound",
    "find_declared",
    "find_engine",
    "keeps_events",
    "load_app",
    "open_engine",
    "query",
    "read_all",
    "setting",
]
