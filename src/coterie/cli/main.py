"""The `coterie` command: finds the subcommand, and turns errors into sentences and exit codes."""

from __future__ import annotations

import errno
import importlib
import sys
from collections.abc import Sequence

import click

from ..errors import CoterieError, InvalidArgument, InvalidConfiguration, Outcome
from ..node.settings import refuse_removed
from .options import Group
from .output import fail, tolerate_console, usage_error
from .program import ProgramError, program_error

__all__ = ["EXIT_CODES", "main"]

EXIT_CODES = {
    0: "done",
    1: "it was tried and failed, or what was asked for is not there",
    2: "the command, the program or the configuration is wrong; nothing was tried",
    70: "a bug in Coterie",
    130: "interrupted by Ctrl-C",
}

_NO_ROOM = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
"""Errors of writing, which do not name the file."""

# Imported when used: `coterie call` should not wait for what only `coterie up` needs.
_COMMANDS = {
    "run": ("run", "Run one node of an app."),
    "up": ("up", "Run several nodes of an app on this machine."),
    "call": ("call", "Call a method of a service."),
    "status": ("status", "Show which nodes run, and how they are."),
    "trace": ("trace", "List recent traces, or show one across all nodes."),
    "doctor": ("doctor", "Say what is wrong now, most urgent first, and what helps."),
    "errors": ("errors", "Show the recent errors of all nodes, grouped."),
    "log-level": ("log_level", "Show or change what running nodes log."),
    "top": ("top", "Show the load of nodes, methods, topics and workflows, live."),
    "map": ("maps", "Read, write and watch the entries of a map."),
    "maps": ("replicas", "Show all maps, and how far their replicas agree."),
    "edges": ("edges", "Show the edge nodes: which are connected, and what they sync."),
    "data": ("data", "Move the data of an app to another engine, or keep it in a file."),
    "rekey": ("rekey", "Re-encrypt stored values after a key rotation."),
    "locks": ("locks", "Show who holds and waits for locks, and who waits for whom."),
    "jobs": ("jobs", "Show what is scheduled: when it is due, who runs it, and what became of it."),
    "workflows": ("workflows", "Show the runs of workflows, and cancel them or let them go on."),
    "topics": ("topics", "Show topics and who reads them; publish, read, and replay dead letters."),
    "actors": ("actors", "Show where actors live, which are hot, and their reminders."),
    "in-doubt": ("in_doubt", "Show transactions over several databases that have yet to end."),
    "check": ("check", "Show whether a new version can run beside the old one."),
    "check-history": ("check_history", "Check a recorded history against a model."),
    "sim": ("sim", "Try a program in many universes of faults."),
    "demo": ("demo.command", "Watch strong, eventual and causal maps during a partition."),
    "verify": ("verify", "Hold a real engine under faults against its promises."),
    "lab": ("lab", "Run clusters of real engines on this machine."),
    "key": ("key", "Make a cluster key, with which nodes on several hosts connect by mutual TLS."),
    "ca": ("ca", "Issue, revoke and roll the certificates of hosts."),
    "can": ("can", "Say what a principal may do, and why."),
    "api-keys": ("api_keys", "Create, list and revoke API keys."),
    "login": ("login", "Print a link that logs a browser in."),
    "audit": ("audit", "Show and verify the audit log."),
    "config": ("config", "Show each setting and where it came from."),
    "chaos": ("chaos", "Kill, pause or partition nodes of `coterie up --chaos`."),
    "breakers": ("breakers", "Show the circuit breakers that are open."),
    "policies": ("policies", "Show under which policy each method is called."),
}


class _Lazy(Group):
    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except click.NoSuchOption as error:
            flag = error.option_name
            refuse_removed(flag.removeprefix("--").replace("-", "_"), f"command line ({flag})")
            raise

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            return None
        module = importlib.import_module(f".{_COMMANDS[cmd_name][0]}", __package__)
        command: click.Command = module.command
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, text) for name, (_, text) in _COMMANDS.items()])

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), text) for code, text in EXIT_CODES.items()])
        formatter.write("\n" + _EXAMPLES)


_EXAMPLES = """Examples:
  coterie run examples/shop.py
  coterie up examples/shop.py --nodes 3
  coterie call examples/shop.py Shop.restock '{"sku": "tea", "quantity": 10}'
  coterie status examples/shop.py --json
  coterie sim examples/shop.py --universes 200
"""


@click.group(
    cls=_Lazy,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(package_name="coterie", message="coterie %(version)s")
def _cli() -> None:
    """Run, call and look at distributed programs.

    TARGET is module:attribute or path/to/file.py:attribute; `:app` may be left out.
    """


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit with one of `EXIT_CODES`."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    as_json = "--json" in words
    tolerate_console()
    try:
        _cli.main(words, prog_name="coterie", standalone_mode=False)
    except click.exceptions.Exit as error:
        sys.exit(error.exit_code)
    except click.Abort:
        sys.exit(130)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        sys.exit(2)
    except click.ClickException as error:
        fail(usage_error(error), as_json=as_json)
        sys.exit(2)
    except CoterieError as error:
        fail(error, as_json=as_json)
        sys.exit(_exit_code(error))
    except Exception as error:  # noqa: BLE001 - the last one to see it tells whose fault it is
        told = program_error(error, "the program failed") or _file_error(error)
        if told is None:
            if not as_json:
                click.echo("This is a bug in Coterie; please report it with all that follows.", err=True)
            else:
                fail(CoterieError(f"a bug in Coterie: {type(error).__name__}: {error}"), as_json=True)
            sys.excepthook(type(error), error, error.__traceback__)
            sys.exit(70)
        fail(told, as_json=as_json)
        sys.exit(1)


def _file_error(error: Exception) -> CoterieError | None:
    """Return the error of a command that met with a file or folder it cannot use, such as a full disk."""
    if not isinstance(error, OSError) or (error.filename is None and error.errno not in _NO_ROOM):
        return None
    return CoterieError(
        f"{error.filename or 'a file'} cannot be used: {error.strerror}",
        hint="may this user read and write there, and is there room?",
        outcome=Outcome.NOT_APPLIED,
    )


def _exit_code(error: CoterieError) -> int:
    if isinstance(error, ProgramError):
        return 2 if error.outcome.value == "not_applied" else 1
    refused = isinstance(error, InvalidConfiguration | InvalidArgument)
    return 2 if refused and error.outcome is Outcome.NOT_APPLIED else 1  # A reply may be too large, too.
