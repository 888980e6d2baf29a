"""The pytest plugin that `--races` loads."""

import os
import shlex
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from coterie.errors import InvalidConfiguration

from .clients import intercepting
from .results import Results
from .session import Session
from .settings import read_settings

_RESULTS = "coterie_races"
"""The key under which xdist passes the path of the results to its workers."""


class RacesPlugin:
    """Checks the tests' requests and tasks for races, in pytest's main process and each xdist worker."""

    def __init__(self, config: pytest.Config) -> None:
        try:
            settings = read_settings(config.rootpath)
        except InvalidConfiguration as error:
            raise pytest.UsageError(str(error)) from None
        stack = ExitStack()
        config.add_cleanup(stack.close)
        self._config = config
        self._path: str = getattr(config, "workerinput", {}).get(_RESULTS, "")
        self._is_worker = bool(self._path)
        self._reports = not self._is_worker and not config.getoption("collectonly")
        if not self._is_worker:
            self._path = stack.enter_context(tempfile.NamedTemporaryFile(prefix="coterie-races-")).name  # noqa: SIM115
        results = stack.enter_context(closing(Results(self._path)))
        self._session = Session(settings, results, kills=config.getoption("races_kill"))

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput[_RESULTS] = self._path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        with intercepting(self._session):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        name = item.nodeid.partition("::")[2]
        path = os.path.relpath(item.path, self._config.invocation_params.dir)
        with self._session.in_test(f"{path}::{name}"):
            return (yield)

    def pytest_runtest_logfinish(self) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if terminal is None or self._is_worker:
            return
        progress = self._session.progress()
        if progress:
            terminal.write(f"\n{progress}\n", flush=True)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._reports and session.exitstatus == pytest.ExitCode.OK and self._session.report().verdict:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if not self._reports:
            return
        report = self._session.report()
        terminalreporter.section("races")
        for line in report.lines(self._command_for):
            terminalreporter.write_line(line)
        terminalreporter.write_line(f"races: {report.summary()}", bold=True, red=bool(report.verdict))
        if report.verdict:
            terminalreporter.write_line(report.verdict, red=True)

    def _command_for(self, test: str) -> str:
        """Return the command that repeats `test` with this run's options, which may choose the database."""
        options = list(self._config.invocation_params.args)
        for path in self._config.getoption("file_or_dir"):
            if path in options:
                options.remove(path)
        return shlex.join(["pytest", test, *options])
