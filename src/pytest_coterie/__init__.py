"""Coterie's options for pytest.

pytest imports this package in every project that has Coterie installed. It is therefore outside `coterie`,
and loads the real plugins only when they are needed.
"""

import argparse
import sys
from functools import partial

import pytest

__all__ = ["pytest_addoption", "pytest_collection_finish", "pytest_sessionstart"]


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options for races and for `@universe` tests."""
    group = parser.getgroup("races", "races with Django or SQLAlchemy (coterie)")
    group.addoption(
        "--races",
        action="store_true",
        help="send the tests' requests twice at once, and fail if that ends worse than one after the other",
    )
    group.addoption(
        "--races-kill", action="store_true", help="like --races, and also kill requests between their commits"
    )
    positive = partial(_at_least, 1)
    group = parser.getgroup("universes", "tests in many universes (coterie)")
    group.addoption("--universes", type=positive, metavar="N", help="how many universes each test runs in")
    group.addoption(
        "--universe-seed", type=partial(_at_least, 0), metavar="S", help="the first universe (default 0)"
    )
    group.addoption(
        "--universe-jobs",
        type=positive,
        metavar="J",
        help="how many universes run in parallel (default: one per CPU)",
    )


def _at_least(least: int, text: str) -> int:
    if not text.isdecimal() or int(text) < least:
        raise argparse.ArgumentTypeError(f"must be an integer of at least {least}, got {text!r}")
    return int(text)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Load the plugin for races, if it was asked for."""
    config = session.config
    if not config.getoption("races") and not config.getoption("races_kill"):
        return

    # Not a lazy import: pytest reads every attribute of a plugin, which would resolve it.
    from coterie.testing.races.plugin import RacesPlugin

    config.pluginmanager.register(RacesPlugin(config))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Load the plugin for universes, if the tests have imported the simulator."""
    if "coterie.testing.simulation" in sys.modules:
        session.config.pluginmanager.import_plugin("coterie.testing.simulation.plugin")
