"""The `manage.py coterie` command, which runs Coterie's command line for the project's app."""

import os
import sys
from argparse import REMAINDER
from typing import Any

from django.core.management import BaseCommand, CommandParser

from coterie._ops.cli.main import main

from ...project import SIMULATED, TARGET


class Command(BaseCommand):
    """Forwards its arguments to Coterie's command line, with the project as the target."""

    help = "Runs a command of Coterie, such as `run`, `up` or `status`, for this project. Leave out TARGET."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("words", nargs=REMAINDER, help="the command and its arguments")

    def handle(self, *_: object, **options: Any) -> None:
        # The nodes that `up` starts must find the project on the same import path as manage.py.
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        main(options["words"], target=SIMULATED if options["words"][:1] == ["sim"] else TARGET)
