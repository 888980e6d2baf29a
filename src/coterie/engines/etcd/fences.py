"""Fences: keys of their own, each with the greatest token as its value. No I/O.

etcd cannot compare numbers. So a commit checks that its fences have not changed since this process last saw
them. If one has, the response has its new token, and the commit is tried again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from coterie.engines.api import Fence
from coterie.errors import Fenced

from .messages import KeyValue, compare_absent, compare_mod, put_op

__all__ = ["Fences"]

_MAX_KNOWN = 4096


class Fences:
    """The revision and the token of each fence as this process last saw them."""

    def __init__(self, space: bytes) -> None:
        self._space = space
        self._known: OrderedDict[str, tuple[int, int]] = OrderedDict()

    def key(self, name: str) -> bytes:
        """Return the key of a fence."""
        return self._space + name.encode()

    def operations(self, fences: Sequence[Fence]) -> tuple[list[bytes], list[bytes]]:
        """Return the comparisons and the puts for a commit."""
        compares, puts = [], []
        for fence in fences:
            key = self.key(fence.name)
            known = self._known.get(fence.name)
            if known is not None and fence.token < known[1]:
                # The server decides, as it may be back with an older state. This fails if it has a token.
                del self._known[fence.name]
                known = None
            compares.append(compare_absent(key) if known is None else compare_mod(key, known[0]))
            if known is None or fence.token > known[1]:
                puts.append(put_op(key, b"%d" % fence.token))
        return compares, puts

    def committed(self, fences: Sequence[Fence], revision: int) -> None:
        """Note that a commit with these fences was applied at `revision`."""
        for fence in fences:
            known = self._known.get(fence.name)
            if known is None or fence.token > known[1]:
                self._note(fence.name, revision, fence.token)

    def read(self, fence: Fence, entry: KeyValue | None) -> None:
        """Note the entry of a fence that was read. Raises `Fenced` if it has a later token."""
        if entry is None:
            self._known.pop(fence.name, None)
            return
        token = int(entry.value)
        self._note(fence.name, entry.mod_revision, token)
        if fence.token < token:
            raise Fenced(f"the fence {fence.name!r} has seen token {token}, later than {fence.token}")

    def _note(self, name: str, revision: int, token: int) -> None:
        # If this is older than what was known, the next commit finds out.
        self._known[name] = (revision, token)
        self._known.move_to_end(name)
        if len(self._known) > _MAX_KNOWN:
            self._known.popitem(last=False)
