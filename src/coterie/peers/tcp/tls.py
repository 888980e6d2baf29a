"""TLS on memory buffers, which a connection drives itself.

asyncio's TLS is not used because it keeps about 290 KiB per idle connection, cannot resume sessions, and
hides a connection from the listener's limits until its handshake is complete.
"""

import ssl
from collections.abc import Callable
from contextlib import suppress
from math import inf

from coterie._core.errors import PermissionDenied
from coterie._core.ports.tls import Certificate, Contexts, Credentials

HANDSHAKE_RECORD = 0x16
"""The first byte of a TLS connection. The first byte of a plain connection is 0."""
_RECORD_BYTES = 16_384
_CHUNK_BYTES = 131_072
"""The most bytes to encrypt in one step, because OpenSSL's buffers never shrink."""
_REVERIFY_S = 30.0
"""How long a connection may keep running its calls after a root is removed from the trust bundle."""

_UNTRUSTED = "is not from a trusted authority; check that both ends have the same cluster key or CA"
_REASONS = {
    "WRONG_VERSION_NUMBER": "the peer responded without TLS: it is overloaded, or has no key or certificate",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the peer has no certificate",
    "DECRYPTION_FAILED_OR_BAD_RECORD_MAC": "data was changed, injected or replayed on the way",
    # Newer versions of OpenSSL report this in place of the reason above.
    "RECORD_LAYER_FAILURE": "an invalid record arrived: data may have been changed, injected or replayed",
    "TLSV1_ALERT_UNKNOWN_CA": f"the peer reports that our certificate {_UNTRUSTED}",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": (
        "the peer reports that our certificate has expired; compare the clocks"
    ),
    "SSLV3_ALERT_BAD_CERTIFICATE": "the peer rejects our certificate, perhaps as too new; compare the clocks",
}
_VERIFY_REASONS = {  # By the X509_V_ERR codes of OpenSSL.
    9: "is not valid yet; compare the clocks",
    10: "has expired; renew it, or compare the clocks",
    **dict.fromkeys((2, 7, 18, 19, 20, 21), _UNTRUSTED),
}


class TlsStream:
    """One end of a mutual TLS connection. It passes encrypted bytes to `write`.

    The calling end passes the `address` that it dialed, and the listening end leaves it empty. With `quick`,
    `session` is resumed using the cheaper key exchange of `Contexts.resuming`.
    """

    def __init__(
        self,
        credentials: Credentials,
        write: Callable[[bytes], None],
        address: str = "",
        session: ssl.SSLSession | None = None,
        *,
        quick: bool = False,
    ) -> None:
        self.credentials = credentials
        self.contexts: Contexts = credentials.contexts()
        self.peer: Certificate | None = None
        """The peer's certificate, once the handshake is complete."""
        self.name: bytes = b""
        """The name by which both ends identify this connection in an `Extend` message."""
        self._write = write
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._address = address
        self._trusted_until = inf
        context = self.contexts.client if address else self.contexts.server
        resuming = self.contexts.resuming if session is not None and quick else None
        self.ssl: ssl.SSLObject = (resuming or context).wrap_bio(self._incoming, self._outgoing, not address)
        if session is not None:
            # The session belongs to this context. Switching leaves the key exchange groups unchanged.
            self.ssl.context = context
            self.ssl.session = session

    def receive(self, data: bytes) -> bytes:
        """Feed in encrypted `data`, and return any complete plaintext. Raises `PermissionDenied`."""
        incoming = self._incoming
        read = self.ssl.read
        records = []
        incoming.write(data)
        try:
            if self.peer is None:
                self._handshake()
            while incoming.pending:
                record = read(_RECORD_BYTES)
                if not record:
                    raise PermissionDenied("TLS: the peer has ended the session")
                records.append(record)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise PermissionDenied(f"TLS: {_explain(error)}") from error
        finally:
            if self._outgoing.pending:  # Handshake data, or an alert that explains a failure to the peer.
                self._write(self._outgoing.read())
        return b"".join(records)

    def _handshake(self) -> None:
        self.ssl.do_handshake()
        self.peer = self.credentials.parse(self.ssl.getpeercert(binary_form=True) or b"")
        self.credentials.check(self.peer, self._address)  # OpenSSL checks nothing when it resumes a session.

    def send(self, data: bytes) -> None:
        """Encrypt and write `data`. It is dropped if the handshake is incomplete or TLS has failed."""
        if self.peer is None:
            return
        try:
            if len(data) <= _CHUNK_BYTES:
                self.ssl.write(data)
                self._write(self._outgoing.read())
                return
            for start in range(0, len(data), _CHUNK_BYTES):
                self.ssl.write(memoryview(data)[start : start + _CHUNK_BYTES])
                self._write(self._outgoing.read())
        except ssl.SSLError:
            pass  # `receive` has reported the failure, and the connection is closing.

    @property
    def outdated(self) -> bool:
        """Whether this end has rotated its certificate or its roots since the handshake began."""
        return self.contexts is not self.credentials.contexts()

    def check(self, now: float) -> None:
        """Raise `PermissionDenied` if the peer is no longer trusted. `now` is the loop's time."""
        if self.peer is not None:
            self.credentials.check(self.peer)
        # A connection does not record which root its peer's chain ended in, so all peers must reconnect.
        if not self.contexts.roots.keys() <= self.credentials.contexts().roots.keys():
            self._trusted_until = min(self._trusted_until, now + _REVERIFY_S)
            if now >= self._trusted_until:
                raise PermissionDenied("a root certificate was removed after this connection was opened")

    def set_name(self, nonce: bytes) -> None:
        """Derive the connection's name from the listener's nonce and both certificates.

        Including the certificates means that a connection through a relay cannot have the same name.
        """
        if self.peer is not None:
            self.name = nonce + b"".join(sorted((self.peer.sha256, self.contexts.certificate.sha256)))

    def extend(self, name: bytes, newer: TlsStream) -> bool:
        """Adopt the certificates of `newer` if this connection is called `name` and has the same peer.

        Returns whether they were adopted.
        """
        if (
            name != self.name
            or not name
            or not self.peer
            or not newer.peer
            or self.peer.identity != newer.peer.identity
        ):
            return False
        self.peer = newer.peer
        self.contexts = newer.contexts
        self._trusted_until = newer._trusted_until
        return True

    def close(self) -> None:
        """Shut down TLS, so that the session stays resumable. OpenSSL discards it otherwise."""
        with suppress(ssl.SSLError):
            self.ssl.unwrap()


def _explain(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        why = _VERIFY_REASONS.get(error.verify_code, f"is invalid: {error.verify_message}")
        return f"the peer's certificate {why}"
    reason = error.reason or "a malformed record"
    return _REASONS.get(reason, reason.lower().replace("_", " "))
