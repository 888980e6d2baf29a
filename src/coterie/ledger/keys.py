"""Reads the private key of a ledger or an account from a file or an environment variable."""

import re
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

from coterie._core.kernel.secrets import read_secret
from coterie.errors import InvalidConfiguration

KeyReader = Callable[[], tuple[str, ...]]
"""A function that returns the private keys in a file or a variable, one per line. The result is cached."""


_PRIVATE_KEY = re.compile(r"PRIVATE\+KEY\+|(0x)?[0-9a-fA-F]{64}\b")


def key_reader(owner: str, key_file: object, key_env: object) -> KeyReader:
    """Check the arguments `key_file` and `key_env` of `owner`, and return a function that reads the key."""
    if not (isinstance(key_file, (str, Path)) and isinstance(key_env, str)) or bool(key_file) == bool(
        key_env
    ):
        raise InvalidConfiguration(
            f"{owner} needs exactly one of key_file and key_env",
            hint="give the path of a file, or the name of an environment variable",
        )
    if _PRIVATE_KEY.match(str(key_file or key_env)):  # The errors of `read_secret` would show it.
        raise InvalidConfiguration(
            f"{'key_file' if key_file else 'key_env'} of {owner} must be the location of the key, not the "
            "key itself"
        )
    return cache(partial(read_secret, f"the key of {owner}", file=key_file, env=key_env))
