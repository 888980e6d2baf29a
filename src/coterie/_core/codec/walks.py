"""The state of one walk over a value that is being written: its limits, and what remains to be checked."""

import enum
import logging
from collections.abc import Callable
from typing import Any

from ..errors import TooLarge
from ..ports.context import CURRENT
from ..ports.releases import OlderNodes
from .hooks import type_name
from .shapes import MAX_BYTES, MAX_OWN_DEPTH, check_shape, too_deep

_log = logging.getLogger("coterie.values")

_MAX_SIZE = 2 * MAX_BYTES
"""Below this, whoever stores the value applies its own limit, and can say how large the value is."""
_TRUSTED_VISITS = 500_000
"""After so many containers, the walk makes sure that it is not visiting the same ones over and over."""
_reported: set[type] = set()
"""The classes for which the log has said that they lose their type."""

type Write = Callable[[Any, Walk, int], object]
"""Takes a value, the walk and the value's depth. Returns the data that `ENCODER` encodes in its place."""


class Check(enum.IntEnum):
    """What must be done with the bytes of a value, to be sure that a reader gets the same value."""

    NOTHING = 0
    DECODE = 1
    """The reader may reject the value, but cannot change it."""
    REBUILD = 2
    """The value has its declared types, but the reader runs code of the user's, which may change it."""
    COMPARE = 3
    """The reader may change the value."""


class NotPlain(Exception):
    """A pydantic model holds something that only pydantic can dump."""


class Walk:
    """One walk over `root`. With `is_strict`, it never falls back on a form that changes a value."""

    check: Check = Check.NOTHING
    has_converted: bool = False
    """Whether some part does not have its declared type, so that the reader will convert it."""
    has_tags: bool = False
    """Whether some part is stored with its type. See `tags.py`."""
    is_in_model: bool = False
    is_in_dump: bool = False
    """Whether the parts come from pydantic, which also restores classes that have no tag."""
    has_unset_fields: bool = False
    """Whether the current model, or one inside it, has a field that was not set."""
    is_stored: bool = True
    """Whether other processes may read the data."""
    _room = _MAX_SIZE
    _visits = _TRUSTED_VISITS

    def __init__(self, root: object, is_strict: bool = False) -> None:
        self._root = root
        self.is_strict = is_strict

    def spend(self, size: int, depth: int) -> None:
        """Account for a container or a text, which needs at least `size` bytes."""
        self._room -= size
        self._visits -= 1
        if depth > MAX_OWN_DEPTH:
            raise too_deep(MAX_OWN_DEPTH)
        if self._room < 0:
            raise TooLarge(
                f"the value has more than {_MAX_SIZE >> 20} MiB if each shared part is copied; the limit is "
                f"{MAX_BYTES >> 20} MiB",
                hint="store the large part elsewhere, and pass a reference to it",
            )
        if not self._visits:
            check_shape(self._root)

    def attempt[T](self, test: Callable[[T, Walk], bool], values: T) -> bool:
        """Return the verdict of a test that accounts for `values`. If it fails, nothing is spent."""
        room = self._room
        if test(values, self):
            return True
        self._room = room
        return False

    def require(self, check: Check) -> None:
        """Ask for at least this check."""
        self.check = max(self.check, check)

    def convert(self) -> None:
        """Note that a part does not have its declared type."""
        if self.is_in_model:
            raise NotPlain
        self.has_converted = True
        self.check = Check.COMPARE

    def write_as(self, tp: Any, value: object, depth: int) -> object:
        """Return the data for a value of the type `tp`."""
        raise NotImplementedError

    def may_tag(self, cls: type, *, has_older_form: bool) -> bool:
        """Return whether an instance of `cls` may be stored with its type, which older nodes cannot read.

        Beside them, it is stored as they would store it. If they would refuse it, this raises `TypeError`.
        """
        if self.has_tags or not (self.is_stored and _are_older_nodes_running()):
            self.has_tags = True
            return True
        if self.is_strict or self.is_in_model or not has_older_form:
            raise TypeError(
                f"a {type_name(cls)} cannot keep its type while nodes of the previous release are running; "
                "annotate it, or finish the upgrade"
            )
        if cls not in _reported:
            _reported.add(cls)
            _log.warning("until all nodes are upgraded, a %s under Any loses its type", type_name(cls))
        return False


def _are_older_nodes_running() -> bool:
    here = CURRENT.get(None)
    older = None if here is None else here.bindings.get(OlderNodes)
    return older is not None and older.are_running()
