"""Which `make` target runs a test, and whether the test may be repeated. Only its marks decide.

    no mark                  `make test`
    servers("postgres")      `make test`
    servers("etcd", ...)     `make test-engines`, as with any other server, or "browser"
    servers("consul", ...)   `make test-integrations`, as with ZooKeeper, Spanner and Dask
    servers()                the same, for the servers that the test's parameters name, if any
    engines                  `make test-engines`: long universes, root, system packages, other Pythons
    integrations             `make test-integrations`

A test with real servers is repeated once if it fails, and is then named as flaky. No other test is.

Nothing can install Spanner's emulator. Where it is missing its tests are skipped, and the summary says so.
"""

from __future__ import annotations

import re
from collections.abc import Generator

import pytest

from coterie.testing.lab import LabError
from coterie.testing.lab.registry import POOLS, PROGRAMS, find, recipe_of

SERVERS = {*PROGRAMS, *POOLS, "browser"}
FOREIGN = {"consul", "dask", "spanner", "zookeeper"}
"""These are tested by hand, like Cassandra and Ray: with them, `.ci/run` takes too long on two cores."""
NOT_TESTED = "Spanner NOT TESTED"


def servers_of(item: pytest.Item) -> set[str]:
    """Return the real servers that a test says it needs."""
    found: set[str] = set()
    for mark in item.iter_markers("servers"):
        if unknown := set(mark.args) - SERVERS:
            raise pytest.UsageError(f"{item.nodeid}: no server {min(unknown)!r}; there are {sorted(SERVERS)}")
        found |= set(mark.args) or SERVERS.intersection(re.findall("[a-z]+", item.name.partition("[")[2]))
    return found


@pytest.hookimpl(tryfirst=True)  # Before `-m` chooses.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("flaky"):
            raise pytest.UsageError(f"{item.nodeid}: only tests with real servers are repeated")
        if servers := servers_of(item):
            item.add_marker(pytest.mark.flaky(reruns=1))
        if servers - {"postgres"}:
            item.add_marker("engines")
        if servers & FOREIGN:
            item.add_marker("integrations")
        if "spanner" in servers:
            try:
                find("spanner")
            except LabError as error:
                item.add_marker(pytest.mark.skip(f"{NOT_TESTED}: {error.message}"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Hide from a test of `make test` the servers that it has not named, as a fresh machine would."""
    if item.get_closest_marker("engines") or item.get_closest_marker("integrations"):
        return (yield)
    with pytest.MonkeyPatch.context() as patch:
        for name in set(PROGRAMS) - servers_of(item):
            patch.setenv(f"COTERIE_LAB_{name.upper()}", "needs-the-mark-servers")
        return (yield)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Name the tests that were repeated, with the end of their first failure and the way to it.

    Also say if Spanner was not tested.
    """
    for report in terminalreporter.stats.get("rerun", []):
        terminalreporter.write_sep("!", f"FLAKY, and repeated: {report.nodeid}", red=True, bold=True)
        lines = report.longreprtext.splitlines()
        places = [line for line in lines[:-25] if re.match(r"\S+\.py:\d+:", line)]
        terminalreporter.write_line("\n".join([*places[-20:], *lines[-25:]]))
    if skipped := sum(NOT_TESTED in each.longreprtext for each in terminalreporter.stats.get("skipped", [])):
        terminalreporter.write_sep("!", f"{NOT_TESTED}: {skipped} skipped", red=True, bold=True)
        terminalreporter.write_line(f"To test it, {recipe_of('spanner').by_hand}.")
