"""The `coterie` command: finds the subcommand, and turns errors into messages and exit codes."""

import errno
import importlib
import sys
from collections.abc import Mapping, Sequence
from typing import ClassVar

import click

from coterie._core.errors import CoterieError, InvalidArgument, InvalidConfiguration, Outcome
from coterie._core.node.extensions import Extension

from .extensions import WORDS, installed_commands, installed_extensions, program_extensions
from .options import Group
from .output import SUGGEST, fail, tolerate_console, usage_error
from .program import ProgramError, program_error

EXIT_CODES = {
    0: "done",
    1: "the operation failed, or nothing was found",
    2: "the command, the program or the configuration is wrong; nothing was tried",
    70: "a bug in Coterie",
    75: "the event loop of a node has stayed blocked",
    130: "interrupted by Ctrl-C",
}

_OUT_OF_SPACE = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
"""The errors of a write that ran out of space. Their `OSError` has no file name."""


_MODULES = ("init", "run", "up")
"""The commands that have a module of their own. Each is imported when it is used."""
_INSPECTION_COMMANDS = ("doctor", "status", "logs")


def _operators(extensions: tuple[type[Extension], ...]) -> dict[str, click.Command]:
    commands: dict[str, click.Command] = importlib.import_module(".operators", __package__).commands(
        extensions
    )
    return commands


class _Root(Group):
    synonyms: ClassVar[Mapping[str, str]] = {"worker": "run"}

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[WORDS] = list(args)
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [name for names in self._sections(ctx).values() for name in names]

    def _sections(self, ctx: click.Context) -> dict[str, list[str]]:
        """Return the command names by help section. Only extensions that the application uses are listed."""
        own = _operators(())
        return {
            "Develop": [*_MODULES, *(name for name in installed_commands() if " " not in name)],
            "Inspect": [*_INSPECTION_COMMANDS],
            "Manage": [name for name in sorted(own) if name not in _INSPECTION_COMMANDS],
            "Extensions": sorted(_operators(program_extensions(ctx) or ()).keys() - own.keys()),
        }

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in _MODULES:
            command: click.Command = importlib.import_module(f".{cmd_name}", __package__).command
            return command
        if (load := installed_commands().get(cmd_name)) is not None:
            return load()
        extensions = program_extensions(ctx)
        if extensions is None and all(word.startswith("-") for word in ctx.meta.get(WORDS, ())[1:]):
            extensions = ()  # Without an application, the help shows only the core's commands.
        found = None if extensions is None else _operators(extensions).get(cmd_name)
        return found or _operators(installed_extensions()).get(cmd_name)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, names in self._sections(ctx).items():
            commands = {name: self.get_command(ctx, name) for name in names}
            if rows := [(name, each.get_short_help_str(200)) for name, each in commands.items() if each]:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), text) for code, text in EXIT_CODES.items()])
        formatter.write("\n" + _EXAMPLES)


_EXAMPLES = """Examples:
  coterie init
  coterie run examples/shop.py
  coterie up examples/shop.py --nodes 3
  coterie runs list examples/shop.py --status failed
  coterie status examples/shop.py --json
"""


@click.group(
    cls=_Root,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(package_name="coterie", message="coterie %(version)s")
def _cli() -> None:
    """Run and inspect distributed programs.

    TARGET is module:attribute or path/to/file.py:attribute, and `:app` may be omitted. You can omit TARGET
    entirely if coterie.toml has a line such as program = "shop.py".

    The extensions that a program uses add commands and options. To see them, run `coterie --help TARGET`.
    """


def main(arguments: Sequence[str] | None = None, *, target: str = "") -> None:
    """Run the command line and exit with one of `EXIT_CODES`. `target` fills in the argument TARGET."""
    run_group(_cli, "coterie", list(sys.argv[1:] if arguments is None else arguments), target)


def run_group(group: click.Group, name: str, words: list[str], target: str = "") -> None:
    """Run the command of `group` that `words` name, print its error if it fails, and exit accordingly."""
    as_json = "--json" in words
    tolerate_console()
    SUGGEST.set(str)  # An earlier command in this process may have loaded another application.
    try:
        group.main(words, prog_name=name, standalone_mode=False, obj=target)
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
    except Exception as error:  # noqa: BLE001 - the top-level handler reports every error
        converted = program_error(error, "the program failed") or _file_error(error)
        if converted is None:
            if not as_json:
                click.echo("This is a bug in Coterie; please report it with all that follows.", err=True)
            else:
                fail(CoterieError(f"a bug in Coterie: {type(error).__name__}: {error}"), as_json=True)
            sys.excepthook(type(error), error, error.__traceback__)
            sys.exit(70)
        fail(converted, as_json=as_json)
        sys.exit(1)


def _file_error(error: Exception) -> CoterieError | None:
    """Convert an `OSError` about a file, a folder or a full disk to a `CoterieError`. Otherwise None."""
    if not isinstance(error, OSError) or (error.filename is None and error.errno not in _OUT_OF_SPACE):
        return None
    return CoterieError(
        f"{error.filename or 'a file'} cannot be used: {error.strerror}",
        hint="check the file permissions and the free disk space",
        outcome=Outcome.NOT_APPLIED,
    )


def _exit_code(error: CoterieError) -> int:
    if isinstance(error, ProgramError):
        return 2 if error.outcome is Outcome.NOT_APPLIED else 1
    refused = isinstance(error, (InvalidConfiguration, InvalidArgument))
    # Check the outcome too: `TooLarge` can also refer to a reply, after the work was done.
    return 2 if refused and error.outcome is Outcome.NOT_APPLIED else 1
