"""The conformance suite of the `Log` port.

Start at `fixture.py`, which defines the argument of every check in `topics.py` and `records.py`.
"""

from types import ModuleType
from typing import ClassVar

from ..suite import Suite
from . import records, topics
from .fixture import LogFixture

__all__ = ["LogFixture", "LogSuite"]


class LogSuite(Suite[LogFixture]):
    """The checks for the contract in `coterie._core.ports.log`."""

    port = "log"
    modules: ClassVar[tuple[ModuleType, ...]] = (topics, records)
