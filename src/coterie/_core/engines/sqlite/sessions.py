"""Stores the results of followers' operations, so that a resent operation is applied only once.

A follower that loses its leader does not know which of its operations were applied. It resends them to the
next leader with the same session and numbers, and gets the original results, because those were committed in
the same transaction as the operations. So nothing is applied twice, and no outcome stays unknown
(exactly-once RPC as in Ongaro's thesis on Raft, section 6.3).
"""

from collections.abc import Callable, Iterable, Sequence

import msgspec

from .operations import Request, Result

_MAX_SESSIONS = 10_000
"""The maximum number of sessions in memory. Beyond it, the least recently used are evicted."""

_encode = msgspec.msgpack.Encoder().encode
decode_results: Callable[[bytes], dict[int, Result]] = msgspec.msgpack.Decoder(dict[int, Result]).decode
"""Decode a stored session into its results, by operation number."""


class SessionLog:
    """The results that followers have not acknowledged, by session. Use it only on the writer thread."""

    def __init__(self, stored: Iterable[tuple[str, bytes]]) -> None:
        self._sessions: dict[str, dict[int, Result]] = {id_: decode_results(blob) for id_, blob in stored}
        self._next: dict[str, dict[int, Result]] = {}

    def prepare(self, batch: Sequence[Request], results: Sequence[Result]) -> Sequence[tuple[str, bytes]]:
        """Return the sessions to store in the transaction of `batch`. Call `confirm` once it is committed."""
        self._next = {}
        for (_, _, number, origin), result in zip(batch, results, strict=True):
            if origin is None:
                continue
            session, acknowledged = origin
            if session not in self._next:
                known = self._sessions.get(session, {})
                self._next[session] = {key: known[key] for key in known if key > acknowledged}
            self._next[session][number] = result
        return [(session, _encode(known)) for session, known in self._next.items()]

    def confirm(self) -> None:
        """Adopt the sessions from the last `prepare`, now that their transaction has committed."""
        for session, results in self._next.items():
            self._sessions.pop(session, None)
            self._sessions[session] = results  # Reinserting keeps the dict in LRU order.
        self._next = {}
        while len(self._sessions) > _MAX_SESSIONS:
            del self._sessions[next(iter(self._sessions))]
