"""A conformance suite for each port. They need no test framework, so you can run them on your own engine.

A suite is a list of checks, one for each guarantee of the port. `run_suite` gives each check a new fixture
around the engine under test, and collects the results in a `Report`. `engine.py` makes such fixtures from a
URL. Start reading at `suite.py`. See docs/how-to/integrations/engine.md.
"""

from .clock import ClockSuite
from .engine import log_fixture, store_fixture
from .entropy import EntropySuite
from .full import FullStoreFixture, FullStoreSuite
from .log import LogFixture, LogSuite
from .store import StoreFixture, StoreSuite
from .suite import Check, Failed, Report, Suite, Violation, run_check, run_suite
from .wire import WireFixture, WireSuite

__all__ = [
    "Check",
    "ClockSuite",
    "EntropySuite",
    "Failed",
    "FullStoreFixture",
    "FullStoreSuite",
    "LogFixture",
    "LogSuite",
    "Report",
    "StoreFixture",
    "StoreSuite",
    "Suite",
    "Violation",
    "WireFixture",
    "WireSuite",
    "log_fixture",
    "run_check",
    "run_suite",
    "store_fixture",
]
