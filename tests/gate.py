"""A pytest plugin that sorts the tests into three tiers, and reports on what a run cost and left out.

A test is fast unless it is marked `ci` or `nightly`, and a server counts as the tier that installs it:

    no marker                       `make test`; it takes less than about 0.25 s of CPU time
    ci, or `SERVERS_IN_CI`          `make test-slow`
    nightly, or any other server    `make test-all`

The slowest marker wins. The one exception is `end_to_end`: a short list of tests that are always fast.

A tier does not import a file whose text shows that it has no test of that tier. So `make test` needs only the
packages that its own files import. Mark a whole file with `pytestmark` if it imports any other package.

`servers()` without names stands for the servers that the test's parameters name, if there are any.

A test that lacks a program or a privilege calls `not_tested` (see `requirements.py`). That is a failure in
the two tiers that CI runs, and a loud skip otherwise.

A test with real servers is repeated once if it fails, and is then reported as flaky. No other test is.
"""

import functools
import re
import resource
import subprocess
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import pytest
from lab.servers import LabError
from lab.servers.registry import PLATFORMS, PROGRAMS, find
from requirements import NOT_TESTED, not_tested

Tier = Literal["fast", "slow", "all"]
TARGETS: dict[Tier, str] = {"fast": "make test", "slow": "make test-slow", "all": "make test-all"}
SERVERS = {*PROGRAMS, *PLATFORMS, "browser"}
SERVERS_IN_CI = {"browser", "pgbouncer", "postgres", "redis"}

_MARKS_OF_FILE = re.compile(r"^pytestmark = (\[.*?\]$|[^\n]*)", re.MULTILINE | re.DOTALL)


def servers_of(item: pytest.Item) -> set[str]:
    """Return the real servers that a test says it needs."""
    found: set[str] = set()
    for mark in item.iter_markers("servers"):
        found |= set(mark.args) or SERVERS.intersection(re.findall("[a-z]+", item.name.partition("[")[2]))
    return found


def tier_of(item: pytest.Item) -> Tier:
    """Return the tier of a test, by the table at the top of this file."""
    servers = servers_of(item)
    if item.get_closest_marker("end_to_end"):
        return "fast"
    if item.get_closest_marker("nightly") or servers - SERVERS_IN_CI:
        return "all"
    if item.get_closest_marker("ci") or servers:
        return "slow"
    return "fast"


def may_have_tests_of_the_tier(path: Path, config: pytest.Config) -> bool:
    """Return False if the text of a test file shows that the chosen tier would run none of its tests."""
    text = path.read_text()
    marks = "".join(_MARKS_OF_FILE.findall(text))
    if config.getoption("tier") == "fast":
        return "pytest.mark.end_to_end" in text or not re.search(r'mark\.(ci|nightly|servers\(")', marks)
    if config.getoption("tier") == "slow":
        return "mark.nightly" not in marks
    return True


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier", choices=list(TARGETS), default="all", help="which tests to run; see tests/gate.py"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Summary(), "gate-summary")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if servers_of(item):
            item.add_marker(pytest.mark.flaky(reruns=1, rerun_except=NOT_TESTED))
    # The deployment tests mostly wait. If they start first, other tests run in the meantime.
    deployment = config.rootpath / "tests" / "deployment"
    items.sort(key=lambda item: not item.path.is_relative_to(deployment))
    if (tier := config.getoption("tier")) != "all":
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
        items[:] = [item for item in items if tier_of(item) == tier]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Hide the servers that a test's tier does not install, as a fresh machine would."""
    installed = {"fast": servers_of(item), "slow": SERVERS_IN_CI, "all": SERVERS}[tier_of(item)]
    with pytest.MonkeyPatch.context() as patch:
        for name in set(PROGRAMS) - installed:
            patch.setenv(f"COTERIE_LAB_{name.upper()}", "needs-the-mark-servers")
        return (yield)


@pytest.hookimpl(tryfirst=True)  # Before a fixture tries to start the server.
def pytest_runtest_setup(item: pytest.Item) -> None:
    # Wrong markers fail their test. An error during the collection would crash pytest-xdist.
    servers = servers_of(item)
    if unknown := servers - SERVERS:
        pytest.fail(f"there is no server {min(unknown)!r}, only {sorted(SERVERS)}", pytrace=False)
    if item.get_closest_marker("flaky") and not servers:
        pytest.fail("only tests with real servers may be repeated", pytrace=False)
    for name in sorted(servers - {"browser"}):
        if reason := _why_missing(name):
            not_tested(reason)


@functools.cache
def _why_missing(server: str) -> str | None:
    try:
        find(server)
    except LabError as error:
        return f"{error.message}; {error.hint}" if error.hint else error.message
    return None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Turn `not_tested` into a failure in the tiers that CI runs."""
    report = yield
    if item.config.getoption("tier") != "all" and (reason := _not_tested_because(report)):
        report.outcome, report.longrepr = "failed", f"{NOT_TESTED}: {reason}"
    return report


def _not_tested_because(report: pytest.TestReport) -> str:
    """Return the reason that the test gave to `not_tested`, or an empty string."""
    if report.skipped and isinstance(report.longrepr, tuple):
        return report.longrepr[2].partition(f"{NOT_TESTED}: ")[2]
    return ""


def _cpu_time_s() -> float:
    """Return the CPU time of this process and of the child processes that have ended."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _print_exit_status(node: Any) -> None:
    """Say how a crashed worker has ended, which pytest-xdist does not. A negative status is a signal."""
    with suppress(subprocess.TimeoutExpired):
        status = node.gateway._io.popen.wait(timeout=5)
        node.config.get_terminal_writer().line(f"\n[{node.gateway.id}] has ended with the status {status}")


class Summary:
    """Prints where the CPU time went, which tests were flaky, and what did not run.

    With pytest-xdist the workers measure and count, and the controlling process prints.
    """

    def __init__(self) -> None:
        self._measured_at_s = 0.0
        self._cpu_s: Counter[str] = Counter()
        self._left_out: Counter[Tier | Literal["files"]] = Counter()

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        if collection_path.match("test_*.py") and not may_have_tests_of_the_tier(collection_path, config):
            self._left_out["files"] += 1
            return True
        return None

    def pytest_deselected(self, items: list[pytest.Item]) -> None:
        self._left_out.update(map(tier_of, items))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        getattr(session.config, "workeroutput", {})["left_out"] = dict(self._left_out)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any, error: object) -> None:
        """Take the counts of a worker. All workers collect the same tests."""
        self._left_out |= Counter(getattr(node, "workeroutput", {}).get("left_out"))
        if error is not None:
            _print_exit_status(node)

    def pytest_runtest_logstart(self) -> None:
        self._measured_at_s = _cpu_time_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        before_s, self._measured_at_s = self._measured_at_s, _cpu_time_s()
        report.user_properties.append(("cpu_s", self._measured_at_s - before_s))
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._cpu_s[report.nodeid] += dict(report.user_properties).get("cpu_s", 0.0)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        self._print_cpu_time(terminalreporter)
        self._print_flaky_tests(terminalreporter)
        self._print_what_did_not_run(terminalreporter)

    def _print_cpu_time(self, terminal: pytest.TerminalReporter) -> None:
        if not self._cpu_s:
            return
        by_folder: Counter[str] = Counter()
        for test, cpu_s in self._cpu_s.items():
            folders = test.partition("::")[0].split("/")[:-1]
            by_folder["/".join(folders[:3])] += cpu_s
        terminal.write_sep("-", f"CPU time by folder: {by_folder.total():.0f} s in tests")
        folders = by_folder.most_common()
        others_s = sum(cpu_s for _, cpu_s in folders[20:])
        for folder, cpu_s in [*folders[:20], *([("all other folders", others_s)] if others_s else [])]:
            terminal.write_line(f"{cpu_s:7.1f} s  {folder}")
        terminal.write_sep("-", "The ten slowest tests, by CPU time")
        for test, cpu_s in self._cpu_s.most_common(10):
            terminal.write_line(f"{cpu_s:7.1f} s  {test}")

    def _print_flaky_tests(self, terminal: pytest.TerminalReporter) -> None:
        """Name the tests that were repeated, with the end of their first failure and the way to it."""
        for report in terminal.stats.get("rerun", []):
            terminal.write_sep("!", f"FLAKY, and repeated: {report.nodeid}", red=True, bold=True)
            lines = report.longreprtext.splitlines()
            places = [line for line in lines[:-25] if re.match(r"\S+\.py:\d+:", line)]
            terminal.write_line("\n".join([*places[-20:], *lines[-25:]]))

    def _print_what_did_not_run(self, terminal: pytest.TerminalReporter) -> None:
        reasons = Counter(filter(None, map(_not_tested_because, terminal.stats.get("skipped", []))))
        if reasons:
            terminal.write_sep("!", f"{NOT_TESTED}: {reasons.total()} skipped", red=True, bold=True)
            for reason, count in reasons.most_common():
                terminal.write_line(f"{count:7}  {reason}")
        terminal.write_sep("-", "Left out")
        for tier, target in TARGETS.items():
            if count := self._left_out[tier]:
                terminal.write_line(f"{count:7}  of the tests of `{target}`")
        if self._left_out["files"]:
            terminal.write_line(f"{self._left_out['files']:7}  whole files, which other targets run")
        if self._left_out and not self._cpu_s:
            terminal.write_line("`.venv/bin/pytest FILE` runs the tests in a file, whatever their tier.")
        if not self._left_out:
            terminal.write_line("No test was left out by its markers.")
