"""The handshake, which checks the protocol version and the cluster key. It only maps messages to replies.

    caller                          listener
    Hello(magic, version, a)  --->
                              <---  Welcome(version, b, HMAC(key, "listener" a b ends))
    KeyProof(HMAC(key, "caller" a b ends)) --->              only if there is a key

Each side proves that it knows the key with an HMAC over both fresh nonces and its own role, so that no proof
can be replayed or reflected (the pattern of SCRAM, RFC 5802, without its passwords). `ends` holds the
addresses of both sockets, so a proof that an attacker relays over another connection is worthless.

During a key rotation, the listener sends a proof for each of its keys, and the caller replies with a proof
for a key that both have.
"""

import hashlib
import hmac

from coterie._core.engines.common.calls import printable
from coterie._core.errors import Outcome, PermissionDenied, ProtocolError, Unavailable

from .messages import MAGIC, VERSION, Hello, KeyProof, Message, Reject, Welcome

_NONCE_BYTES = 16
_PROOF_BYTES = 32


def _prove(key: str, role: str, a: bytes, b: bytes, ends: str) -> bytes:
    return hmac.digest(key.encode(), role.encode() + a + b + ends.encode(), hashlib.sha256)


def _as_keys(key: str | tuple[str, ...]) -> tuple[str, ...]:
    keys = (key,) if isinstance(key, str) else key
    return tuple(filter(None, keys))


def _is_among(proof: bytes, proofs: bytes) -> bool:
    starts = range(0, len(proofs), _PROOF_BYTES)
    return any(hmac.compare_digest(proof, proofs[start : start + _PROOF_BYTES]) for start in starts)


def _check_nonce(nonce: bytes) -> None:
    if len(nonce) != _NONCE_BYTES:
        raise ProtocolError(f"a nonce must have {_NONCE_BYTES} bytes, got {len(nonce)}")


class CallerHandshake:
    """The caller's side of the handshake. `nonce` must be 16 fresh random bytes."""

    def __init__(self, key: str | tuple[str, ...], nonce: bytes, ends: str = "") -> None:
        self._keys = _as_keys(key)
        self._ends = ends
        self._nonce = nonce

    def hello(self) -> Hello:
        return Hello(MAGIC, VERSION, self._nonce)

    def receive(self, message: Message) -> KeyProof | None:
        """Complete the handshake with the listener's reply, and return the proof to send, if any.

        Raises `PermissionDenied` or `ProtocolError`, or `Unavailable` if the listener is draining.
        """
        if isinstance(message, Reject):
            reason = f"the peer rejected the connection: {printable(message.message)}"
            if message.code == Unavailable.code:  # The listener is draining.
                raise Unavailable(reason, outcome=Outcome.NOT_APPLIED)
            if message.code == PermissionDenied.code:
                raise PermissionDenied(reason)
            raise ProtocolError(reason)
        if not isinstance(message, Welcome):
            raise ProtocolError(f"the peer's first message must be a welcome, got {type(message).__name__}")
        if message.version != VERSION:
            raise ProtocolError(
                f"the peer uses protocol version {message.version}, but this node uses {VERSION}"
            )
        _check_nonce(message.nonce)
        if not self._keys:
            if message.proof:
                raise PermissionDenied(
                    "the peer requires a cluster key", hint="set COTERIE_CLUSTER_KEY to the cluster's key"
                )
            return None
        bound = (self._nonce, message.nonce, self._ends)
        shared = [key for key in self._keys if _is_among(_prove(key, "listener", *bound), message.proof)]
        if not shared:
            raise PermissionDenied(
                "the peer does not know the cluster key, or a proxy relays the connection",
                hint="check that COTERIE_CLUSTER_KEY is the same on all nodes. Through a proxy, "
                "set COTERIE_TLS=always",
            )
        return KeyProof(_prove(shared[0], "caller", *bound))


class ListenerHandshake:
    """The listener's side of the handshake. Calls may be accepted once `complete` is true."""

    def __init__(self, key: str | tuple[str, ...], nonce: bytes, ends: str = "") -> None:
        self._keys = _as_keys(key)
        self._ends = ends
        self._nonce = nonce
        self._expected: bytes | None = None
        self.complete = False

    def receive(self, message: Message) -> Welcome | None:
        """Handle the caller's next message, and return the reply to send, if any.

        Raises `PermissionDenied` or `ProtocolError`. The error's message is sent to the caller.
        """
        if self._expected is not None:
            if not isinstance(message, KeyProof) or not _is_among(message.proof, self._expected):
                raise PermissionDenied("the caller did not prove that it knows the cluster key")
            self.complete = True
            return None
        if not isinstance(message, Hello) or message.magic != MAGIC:
            raise ProtocolError("the first message of a peer connection must be a hello")
        if message.version != VERSION:
            raise ProtocolError(
                f"this node supports only version {VERSION} of the peer protocol, got {message.version}"
            )
        _check_nonce(message.nonce)
        if not self._keys:
            self.complete = True
            return Welcome(VERSION, self._nonce, b"")
        bound = (message.nonce, self._nonce, self._ends)
        self._expected = b"".join(_prove(key, "caller", *bound) for key in self._keys)
        return Welcome(VERSION, self._nonce, b"".join(_prove(key, "listener", *bound) for key in self._keys))
