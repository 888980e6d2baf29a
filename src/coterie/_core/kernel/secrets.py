"""Reads keys, tokens and URLs from files and environment variables, and masks them in logs."""

import os
from pathlib import Path

from ..errors import InvalidConfiguration
from ..telemetry.logs import conceal

_MAX_BYTES = 1024 * 1024


def read_secret(what: str, *, file: str | Path = "", env: str = "") -> tuple[str, ...]:
    """Read a secret from `file`, or else from the environment variable `env`, and mask it in logs.

    Returns the lines that are not comments. Raises `InvalidConfiguration` if the source is missing,
    unreadable or empty. The error message starts with `what`.
    """
    subject = f"{what} from the file {file}" if file else f"{what} from the variable {env}"
    if file:
        try:
            with Path(file).open("rb") as opened:
                data = opened.read(_MAX_BYTES + 1)
        except OSError as error:
            raise InvalidConfiguration(f"{subject} cannot be read: {error.strerror}") from None
    elif env in os.environ:
        data = os.fsencode(os.environ[env])
    else:
        raise InvalidConfiguration(f"{subject} is not set")
    text = data.decode("utf-8-sig", errors="replace")
    if len(data) > _MAX_BYTES or "\ufffd" in text or "\0" in text:
        raise InvalidConfiguration(f"{subject} is not UTF-8 text of at most 1 MiB")
    lines = tuple(filter(None, map(str.strip, text.splitlines())))
    # A comment, or a key that is commented out, must not become a valid key.
    if len(lines) > 1 or text.lstrip().startswith("# "):
        lines = tuple(line for line in lines if not line.startswith("#"))
    if not lines:
        raise InvalidConfiguration(f"{subject} is empty")
    conceal(*lines)
    return lines
