"""Fencing tokens on etcd. Each fence is a key whose value is the greatest token so far. No I/O.

etcd cannot compare numbers. So a commit checks that its fences have not changed since this process last saw
them. If one has, the response has its new token, and the commit is tried again.
"""

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from coterie._core.engines.common.commits import stale_token
from coterie.engines.api import Fence

from .messages import Compare, KeyValue, RequestOp, compare_absent, compare_mod, put_op

_MAX_KNOWN = 4096


class _KnownFence(NamedTuple):
    revision: int
    token: int


class Fences:
    """The revision and the token of each fence as this process last saw them."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._known: OrderedDict[str, _KnownFence] = OrderedDict()

    def key(self, name: str) -> bytes:
        """Return the key of a fence."""
        return self._prefix + name.encode()

    def operations(self, fences: Sequence[Fence]) -> tuple[list[Compare], list[RequestOp]]:
        """Return the comparisons that check a commit's fences, and the puts that raise their tokens."""
        compares = []
        puts = []
        for fence in fences:
            key = self.key(fence.name)
            known = self._known.get(fence.name)
            if known is not None and fence.token < known.token:
                # Let the server decide, because it may have been restored to an older state.
                del self._known[fence.name]
                known = None
            if known is None:
                compares.append(compare_absent(key))
            else:
                compares.append(compare_mod(key, known.revision))
            if known is None or fence.token > known.token:
                puts.append(put_op(key, b"%d" % fence.token))
        return compares, puts

    def committed(self, fences: Sequence[Fence], revision: int) -> None:
        """Record that a commit with these fences was applied at `revision`."""
        for fence in fences:
            known = self._known.get(fence.name)
            if known is None or fence.token > known.token:
                self._remember(fence.name, revision, fence.token)

    def read(self, fence: Fence, entry: KeyValue | None) -> None:
        """Cache a fence's entry as read from etcd. Raises `Fenced` if the entry has a later token."""
        if entry is None:
            self._known.pop(fence.name, None)
            return
        token = int(entry.value)
        self._remember(fence.name, entry.mod_revision, token)
        if fence.token < token:
            raise stale_token(fence.name, fence.token, token)

    def _remember(self, name: str, revision: int, token: int) -> None:
        # If this is older than what was known, the next commit finds out.
        self._known[name] = _KnownFence(revision, token)
        self._known.move_to_end(name)
        if len(self._known) > _MAX_KNOWN:
            self._known.popitem(last=False)
