"""Tells code that must not wait for the engine whether it may store the forms of this release."""

from collections.abc import Callable
from typing import NamedTuple


class OlderNodes(NamedTuple):
    """A runtime's bindings hold this. A process that has no engine does not know, and assumes none."""

    are_running: Callable[[], bool]
    """Returns whether a node of the previous release was running when this process last looked."""
