"""Reads keys, tokens and URLs from files and environment variables, and masks them in logs."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

from ..errors import InvalidConfiguration
from .telemetry.logs import conceal

__all__ = ["KeyReader", "key_reader", "read_secret"]

KeyReader = Callable[[], tuple[str, ...]]
"""Returns the lines of a key. Only the first successful call reads them."""

_MAX_BYTES = 1024 * 1024
_PRIVATE_KEY = re.compile(r"PRIVATE\+KEY\+|(0x)?[0-9a-fA-F]{64}\b")


def read_secret(what: str, *, file: str | Path = "", env: str = "") -> tuple[str, ...]:
    """Return the lines of `file`, or else of the variable `env`, without comments, and mask them in logs.

    Raises `InvalidConfiguration`, which begins with `what`, if the source is missing, unreadable or empty.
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
    text = data.decode(errors="replace")
    if len(data) > _MAX_BYTES or "\ufffd" in text:
        raise InvalidConfiguration(f"{subject} is not UTF-8 text of at most 1 MiB")
    lines = tuple(filter(None, map(str.strip, text.splitlines())))
    # A comment, or a key that is commented out, must not become a valid key.
    if len(lines) > 1 or text.lstrip().startswith("# "):
        lines = tuple(line for line in lines if not line.startswith("#"))
    if not lines:
        raise InvalidConfiguration(f"{subject} is empty")
    conceal(*lines)
    return lines


def key_reader(owner: str, key_file: object, key_env: object) -> KeyReader:
    """Check the arguments `key_file` and `key_env` of `owner`, and return a function that reads the key."""
    if not (isinstance(key_file, str | Path) and isinstance(key_env, str)) or bool(key_file) == bool(key_env):
        raise InvalidConfiguration(
            f"{owner} needs exactly one of key_file and key_env",
            hint="give the path of a file, or the name of an environment variable",
        )
    if _PRIVATE_KEY.match(str(key_file or key_env)):  # The errors of `read_secret` would show it.
        raise InvalidConfiguration(
            f"{'key_file' if key_file else 'key_env'} of {owner} must say where the key is, and not hold it"
        )
    return cache(partial(read_secret, f"the key of {owner}", file=key_file, env=key_env))
