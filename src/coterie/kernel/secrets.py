"""`Secret`: text from the environment, a file or a command, which never shows itself."""

from __future__ import annotations

import hmac
import os
import shlex
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from ..errors import InvalidConfiguration
from ..ports.ranges import DAY_S, Range
from .telemetry.logs import conceal

__all__ = ["Secret"]

MAX_BYTES = 1024 * 1024
COMMAND_TIMEOUT_S = 10.0
_MOUNTED = "/run/secrets"


class Secret:
    """What `app.secret` declares. It prints as `(secret)`, and cannot be pickled, stored or sent."""

    __slots__ = (
        "_checks",
        "_command",
        "_file",
        "_refresh_s",
        "_text",
        "_versions",
        "name",
        "source",
        "variable",
    )

    def __init__(
        self,
        name: str,
        *,
        env: str = "",
        file: str | Path = "",
        command: str | Sequence[str] = (),
        refresh_s: float | None = None,
    ) -> None:
        if file and command:
            raise InvalidConfiguration(f"the secret {name!r} has both a file and a command", hint="keep one")
        if refresh_s is not None:
            Range(above=0, most=DAY_S).number(f"refresh_s of the secret {name!r}", refresh_s)
        self.name: str = name
        self.variable: str = env or f"COTERIE_SECRET_{name.upper().replace('-', '_')}"
        self.source: str = ""
        """Where it was last looked for, in words; empty until it is first read."""
        self._file, self._command, self._refresh_s = file, command, refresh_s
        self._text = ""
        self._versions: tuple[str, ...] = ()
        self._checks: list[Callable[[tuple[str, ...]], object]] = []

    def __repr__(self) -> str:
        return "(secret)"

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"the secret {self.name!r} cannot be pickled or copied")

    def reveal(self) -> str:
        """Return the current text, without final newlines. Call it at each use, or you miss a rotation.

        Outside a node, the first call reads the secret, and may raise `InvalidConfiguration`.
        """
        if not self._text:
            self.reload()
        return self._text

    def versions(self) -> tuple[str, ...]:
        """Return its lines without comments. During a rotation, the first is used, and all are accepted."""
        self.reveal()
        return self._versions

    def matches(self, given: str) -> bool:
        """Return whether `given` is one of the `versions`. The comparison takes constant time."""
        encoded = given.encode(errors="surrogatepass")
        return any(hmac.compare_digest(encoded, each.encode()) for each in self.versions())

    def require(self, check: Callable[[tuple[str, ...]], object]) -> None:
        """Reject any new text for whose `versions` the function `check` raises `InvalidConfiguration`."""
        self._checks.append(check)

    @property
    def refresh_s(self) -> float:
        """How often a node reads it again."""
        return self._refresh_s or (60.0 if self.source.startswith("the command") else 1.0)

    def reload(self) -> bool:
        """Read it now, which blocks; return whether it has changed.

        Raises `InvalidConfiguration` if it is missing, empty or invalid. It then keeps its previous text.
        """
        data = self._read(os.environ)
        text = data.decode(errors="replace").rstrip("\r\n")
        if len(data) > MAX_BYTES or "\ufffd" in text:
            raise self._error("is not UTF-8 text of at most 1 MiB")
        versions = tuple(filter(None, map(str.strip, text.splitlines())))
        # A comment, or a key that is commented out, must not become a valid key.
        if len(versions) > 1 or text.lstrip().startswith("# "):
            versions = tuple(line for line in versions if not line.startswith("#"))
        if not versions:
            raise self._error("is empty")
        try:
            for check in self._checks:
                check(versions)
        except InvalidConfiguration as error:
            raise self._error(f"cannot be used: {error.message}", error.hint) from None
        if text == self._text:
            return False
        conceal(self.name, *versions)
        self._versions, self._text = versions, text
        return True

    def _read(self, environ: Mapping[str, str]) -> bytes:
        names = [self.variable + suffix for suffix in ("", "_FILE", "_COMMAND")]
        text, *sources = (environ.get(name, "") for name in names)
        if len(given := [name for name in names if environ.get(name)]) > 1:
            raise InvalidConfiguration(f"{' and '.join(given)} are both set", hint="keep one")
        if text:
            self.source = f"the variable {self.variable}"
            return os.fsencode(text)
        if command := sources[1] if given else self._command:
            return self._run(command)
        file = sources[0] or self._file or Path(environ.get("CREDENTIALS_DIRECTORY", _MOUNTED), self.name)
        self.source = f"the file {file}"
        try:
            with Path(file).open("rb") as opened:
                return opened.read(MAX_BYTES + 1)
        except OSError as error:
            hint = None if given or self._file else f"create that file, or set {' or '.join(names)}"
            raise self._error(f"cannot be read: {error.strerror}", hint) from None

    def _run(self, command: str | Sequence[str]) -> bytes:
        """Return a command's output. Errors omit its arguments and output, which may both hold secrets."""
        self.source = "the command"
        try:
            program, *arguments = shlex.split(command) if isinstance(command, str) else command
            self.source = f"the command {program.partition('=')[0]}"  # TOKEN=... is a likely mistake.
            done = subprocess.run(  # noqa: S603 - the operator chose it
                [program, *arguments], input=b"", capture_output=True, timeout=COMMAND_TIMEOUT_S, check=False
            )
        except subprocess.TimeoutExpired:
            problem = f"it did not end within {COMMAND_TIMEOUT_S:g} s"
        except (OSError, ValueError) as error:
            problem = str(getattr(error, "strerror", error))
        else:
            if not done.returncode:
                return done.stdout
            problem = f"it exited with {done.returncode}"
        raise self._error(f"cannot be read: {problem}", "run the command yourself to see its output")

    def _error(self, problem: str, hint: str | None = None) -> InvalidConfiguration:
        return InvalidConfiguration(f"the secret {self.name!r} from {self.source} {problem}", hint=hint)
