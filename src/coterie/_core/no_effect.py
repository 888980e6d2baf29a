"""Reports an option that would have no effect where it is given, is deprecated, or has a former name.

An option without effect is refused. If the previous release accepted it, it causes a warning for one
release first.
"""

import functools
import logging

from .errors import InvalidConfiguration

_log = logging.getLogger("coterie")


def refuse_option(option: str, where: str, *, hint: str) -> None:
    """Raise `InvalidConfiguration`. `where` follows "has no effect", as in `on the task send`."""
    raise InvalidConfiguration(f"{option} has no effect {where}", hint=hint)


@functools.lru_cache(maxsize=1024)
def warn_of_option(option: str, where: str, *, hint: str) -> None:
    """Like `refuse_option`, but log a warning, once. In the next release, each caller will refuse."""
    _log.warning("%s has no effect %s, and the next release will not accept it; %s", option, where, hint)


@functools.cache
def warn_of_old_name(old: str, new: str, kind: str = "setting") -> None:
    """Log once that a setting, or another `kind` of thing, has been given by its former name."""
    _log.warning("the %s %s was renamed to %s, and the next release will not accept it", kind, old, new)


@functools.cache
def warn_of_deprecated(option: str) -> None:
    """Log once that an option has been given which still works, but only in this release."""
    _log.warning("%s is deprecated, and the next release will not accept it", option)
