"""A conformance suite for each port. It needs no test framework, so you can run it on your own engine."""

from .clock import ClockSuite
from .engine import log_fixture, store_fixture
from .entropy import EntropySuite
from .log import LogFixture, LogSuite
from .store import StoreFixture, StoreSuite
from .suite import Check, Failed, Report, Suite, Violation, run_check, run_suite
from .wire import WireFixture, WireSuite

__all__ = [
    "Check",
    "ClockSuite",
    "EntropySuite",
    "Failed",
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
