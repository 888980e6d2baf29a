"""The test runner for `manage.py test --testrunner coterie.testing.races.runner.RaceRunner`."""

import multiprocessing
import shlex
import sys
import tempfile
from argparse import ArgumentParser
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import TestCase, TestResult
from unittest.mock import patch

from django.conf import settings as django_settings
from django.core.management import CommandError
from django.test.runner import DiscoverRunner
from django.test.utils import get_runner

from coterie.errors import InvalidConfiguration

from .clients import intercepting
from .results import Results
from .session import Session
from .settings import read_settings

__all__ = ["RaceRunner"]

if TYPE_CHECKING or django_settings.TEST_RUNNER.startswith(__name__):
    _ProjectRunner = DiscoverRunner
else:
    _ProjectRunner = get_runner(django_settings)


class RaceRunner(_ProjectRunner):
    """Extends the project's own `TEST_RUNNER` with the search of `pytest --races`."""

    def __init__(self, *args: Any, races_kill: bool = False, **options: Any) -> None:
        super().__init__(*args, **options)
        self._kills = races_kill
        # The workers must inherit the session. Python's default on Linux would start them without it.
        if self.parallel > 1 and multiprocessing.get_start_method() == "forkserver":
            multiprocessing.set_start_method("fork", force=True)
        if self.parallel > 1 and multiprocessing.get_start_method() != "fork":
            raise CommandError("RaceRunner cannot search in spawned processes. Leave out --parallel.")

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        """Add `--races-kill`."""
        super().add_arguments(parser)
        parser.add_argument("--races-kill", action="store_true", help="Also kill requests between commits.")

    def run_tests(self, test_labels: list[str], *args: Any, **options: Any) -> int:
        """Run the tests and print the races. Return the number of failed tests, plus 1 if races fail."""
        try:
            settings = read_settings(Path.cwd())
        except InvalidConfiguration as error:
            raise CommandError(str(error)) from None
        with (
            tempfile.NamedTemporaryFile(prefix="coterie-races-") as file,
            closing(Results(file.name)) as results,
        ):
            session = Session(settings, results, kills=self._kills)
            with intercepting(session), _following_tests(session):
                failures = super().run_tests(test_labels, *args, **options)
            report = session.report()
        print("", *report.lines(partial(_command_for, test_labels)), f"races: {report.summary()}", sep="\n")
        if report.verdict:
            print(report.verdict)
        return failures + bool(report.verdict)


def _following_tests(session: Session) -> AbstractContextManager[object]:
    """Tell the session which test is running. A result class would not reach the workers of `--parallel`."""
    run = TestCase.run

    def run_in_session(test: TestCase, result: TestResult | None = None) -> object:
        progress = session.progress()
        if progress:
            print(f"\n{progress}", file=sys.stderr)
        with session.in_test(test.id()):
            return run(test, result)

    return patch.object(TestCase, "run", run_in_session)


def _command_for(labels: Sequence[str], test: str) -> str:
    options = [argument for argument in sys.argv[2:] if argument not in labels]
    return shlex.join(["python", sys.argv[0], "test", test, *options])
