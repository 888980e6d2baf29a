"""The `coterie` command line, built on click.

This layer is thin: it parses arguments and prints results, and the layers below do the work. Most operator
commands are generated from the queries and actions in `_ops/admin`, so the command line and the console
share one implementation. A command's options come from its function's signature, and its `--help` text comes
from the docstring.

Read `main.py` first, which finds the subcommand and turns errors into exit codes. Then read `generator.py`,
which turns functions into commands.
"""

from .main import main

__all__ = ["main"]
