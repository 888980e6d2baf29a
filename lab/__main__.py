"""The command line: `python -m lab`."""

import sys

from coterie._ops.cli.main import run_group
from coterie._ops.cli.options import Group

from .cli import servers, verify

_COMMANDS = Group(
    "lab",
    [servers.list_, servers.install, servers.start, verify.command],
    help="Run real engines on this machine, and verify them under faults.",
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)

if __name__ == "__main__":
    run_group(_COMMANDS, "python -m lab", sys.argv[1:])
