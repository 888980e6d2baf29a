"""How an app's operators call Coterie, so that hints show commands that they can paste."""

import re
import shlex
from collections.abc import Callable, Generator
from contextlib import contextmanager

from ..errors import CoterieError

_COMMAND = re.compile(r"(^|`|: )(coterie(?: [a-z-]+)+)( TARGET\b)?")


class CommandLine:
    """The commands of one app. Get it with `app.state(CommandLine)`."""

    def __init__(self) -> None:
        self.target: str = "TARGET"
        """How the app was named on the command line."""
        self.launcher: str = ""
        """The words before `coterie` that make a target needless, such as `python manage.py`."""
        self.worker_command: Callable[[], str] = lambda: ""
        """Returns the command of another program, if that starts the nodes instead of `coterie run`."""

    def suggest(self, text: str) -> str:
        """Return `text` with its commands, such as `coterie run TARGET`, as this app's operators type them.

        A command is either the start of the text, or follows a backtick or a colon.
        """

        def rewrite(found: re.Match[str]) -> str:
            before, command, target = found.groups()
            if self.launcher:
                return f"{before}{self.launcher} {command}"
            if target:
                return f"{before}{command} {shlex.quote(self.target)}"
            return found[0]

        if text.startswith("coterie "):  # Its arguments may be untrusted, and must keep their quoting.
            return _COMMAND.sub(rewrite, text, count=1)
        return _COMMAND.sub(rewrite, text)

    @contextmanager
    def rewriting_hints(self) -> Generator[None]:
        """Apply `suggest` to the hint of an error that the block raises."""
        try:
            yield
        except CoterieError as error:
            error.hint = error.hint and self.suggest(error.hint)
            raise
