"""A node's TLS certificate, from files or derived from the cluster key, and the peers that it accepts."""

import glob
import os
import re
import ssl
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import ClassVar
from urllib.parse import quote

from coterie._core.errors import InvalidConfiguration, PermissionDenied
from coterie._core.ports import Clock, Entropy
from coterie._core.ports.tls import Certificate, Contexts

lazy from .certificates import Key, Root, parse_der, parse_pem, roots_of

_KUBERNETES_FILES = "tls.crt", "tls.key", "ca.crt"
_SPIFFE_FILES = "svid.pem", "svid_key.pem", "svid_bundle.pem"
_NODE = re.compile(r"(spiffe://[^/]+/app/[^/]+/node/)[^/]+")
_SLOW_KEY_SHARES = bytes.fromhex("0033 0067 0065 0018"), bytes.fromhex("0033 008b 0089 0019")
"""The first bytes of a `key_share` extension with only P-384, or only P-521 (RFC 8446, section 4.2.8)."""


def _node_identity(app: str, name: str) -> str:
    """Return the SPIFFE ID of a node that uses the cluster key."""
    return f"spiffe://coterie/app/{quote(app, safe='')}/node/{quote(name, safe='')}"


def utc(seconds: float) -> str:
    """Format a time, given in seconds since 1970, for use in messages."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"


class NodeCredentials:
    """Implements the port `Credentials`: holds a node's TLS contexts, and checks its peers' certificates.

    `members` are shell-style patterns of further identities that belong to this app.
    """

    from_key: bool = False
    verify_flags: ClassVar[int] = ssl.VERIFY_X509_PARTIAL_CHAIN | ssl.VERIFY_X509_STRICT

    def __init__(self, identity: str, clock: Clock, members: Sequence[str] = ()) -> None:
        self.identity = identity
        self.watchers: dict[Callable[[], None], None] = {}
        self.registered_at: Callable[[str], Collection[str]] = lambda _address: ()
        """Returns the identities of the members that are registered at an address."""
        self.current: Contexts | None = None
        """The TLS contexts in use. None until TLS is first used."""
        self._clock = clock
        same_app = _NODE.fullmatch(identity)
        own = f"{glob.escape(same_app[1])}*" if same_app else glob.escape(identity)
        self.members: Sequence[str] = (own, *members)

    def contexts(self) -> Contexts:
        if self.current is None:
            self.current = self._load()
        return self.current

    def _load(self) -> Contexts:
        raise NotImplementedError

    def parse(self, der: bytes) -> Certificate:
        try:
            return parse_der(der)
        except ValueError as error:
            raise PermissionDenied(f"the peer's certificate cannot be read: {error}") from error

    def check(self, certificate: Certificate, address: str = "", *, dates: bool = True) -> None:
        name = certificate.identity
        if dates:
            why = self.out_of_date(certificate)
            if why:
                raise PermissionDenied(why)
        if not name or not any(fnmatchcase(name, pattern) for pattern in self.members):
            raise PermissionDenied(f"{name} is not among the members of {self.identity}")
        expected = self.registered_at(address) if address else ()
        if expected and name not in expected:
            raise PermissionDenied(
                f"the certificate of {name} was presented at the address of {' or '.join(expected)}"
            )

    def out_of_date(self, certificate: Certificate) -> str:
        """Return why a certificate is not valid at this time; empty if it is."""
        now = self._clock.time()
        if now < certificate.not_before:
            what = f"is not valid until {utc(certificate.not_before)}"
        elif now > certificate.not_after:
            what = f"expired at {utc(certificate.not_after)}"
        else:
            return ""
        return f"the certificate of {certificate.identity} {what}, and the time on this machine is {utc(now)}"

    def notify(self) -> None:
        """Notify the watchers, so that all open connections are checked again."""
        for watcher in tuple(self.watchers):
            watcher()

    def _build(self, chain: bytes, key: bytes, roots: bytes) -> Contexts:
        certificate = parse_pem(chain)
        trusted = roots_of(roots)
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        server.num_tickets = 1
        resuming = _with_x25519() if _prefers_slow_curve() else None
        with _as_file(chain + b"\n" + key) as path:
            for context in filter(None, (server, client, resuming)):
                context.minimum_version = ssl.TLSVersion.TLSv1_3
                context.check_hostname = False  # `check` compares identities: addresses prove nothing.
                context.verify_mode = ssl.CERT_REQUIRED
                context.verify_flags |= self.verify_flags
                context.load_verify_locations(cadata=roots.decode("ascii", "ignore"))
                # Without a password, OpenSSL may prompt on the terminal.
                context.load_cert_chain(path, password="")
        if resuming is not None and not _accepts(server, resuming):
            resuming = None  # The machine's configuration forbids X25519.
        return Contexts(server, client, certificate, trusted, resuming)


class KeyCredentials(NodeCredentials):
    """A certificate that the node issues to itself, under a root that is derived from the cluster key."""

    from_key: bool = True

    def __init__(self, cluster_key: str, app: str, name: str, *, clock: Clock, entropy: Entropy) -> None:
        super().__init__(_node_identity(app, name), clock, ("*",))  # A holder of the key can take any name.
        self.keys: Sequence[str] = cluster_key.splitlines()
        """The cluster keys. The first signs this node's certificate, and peers may use any of them."""
        self._entropy = entropy

    def _load(self) -> Contexts:
        roots = [Root.derive(each) for each in self.keys]
        root = roots[0]
        key = Key(self._entropy.secret(32))
        chain = root.issue(self.identity, key.public, root.not_before, root.not_after)
        return self._build(chain, key.pem, b"".join(each.pem for each in roots))


class FileCredentials(NodeCredentials):
    """A certificate chain, its private key and the trusted roots, read from a directory.

    The constructor raises `InvalidConfiguration` if the files cannot be used.
    """

    chain: bytes
    roots: bytes
    current: Contexts | None

    def __init__(self, directory: Path, *, members: Sequence[str] = (), clock: Clock) -> None:
        self.directory = directory
        with self._as_configuration_error():
            self.chain, self._key, self.roots = self._read()
            super().__init__(parse_pem(self.chain).identity, clock, members)
            # Leave it to the node to decide about an expired certificate.
            if not self.out_of_date(self.contexts().certificate):
                _self_test(self.contexts())

    def _load(self) -> Contexts:
        return self._build(self.chain, self._key, self.roots)

    def reload(self) -> None:
        """Rotate the certificate if the files changed. If they are unusable, raise and keep the old one."""
        with self._as_configuration_error():
            files = self._read()
            if files == (self.chain, self._key, self.roots):
                return
            new = self._build(*files)
            if new.certificate.identity != self.identity:
                raise ValueError(
                    f"the certificate has the new identity {new.certificate.identity}, which needs a restart"
                )
            why = self.out_of_date(new.certificate)
            if why:
                raise ValueError(why)
            _self_test(new)
        self.current = new
        self.chain, self._key, self.roots = files
        self.notify()

    def _read(self) -> tuple[bytes, ...]:
        names = _SPIFFE_FILES if (self.directory / _SPIFFE_FILES[0]).exists() else _KUBERNETES_FILES
        return tuple((self.directory / name).read_bytes() for name in names)

    @contextmanager
    def _as_configuration_error(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError) as error:
            why = getattr(error, "verify_message", "") or str(error)
            if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLCertVerificationError):
                why = f"the key is encrypted, malformed, or not that of the certificate ({error.reason})"
            raise InvalidConfiguration(
                f"the certificates in {self.directory} cannot be used: {why}",
                hint=f"it needs {', '.join(_KUBERNETES_FILES)} or {', '.join(_SPIFFE_FILES)} in PEM, "
                "for both client and server authentication; see docs/how-to/security/tls.md",
            ) from error


def _with_x25519() -> ssl.SSLContext | None:
    """Return a client context that offers only X25519, or None if OpenSSL lacks that group."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.set_ecdh_curve("X25519")
    except ValueError, ssl.SSLError:
        return None
    return context


def _prefers_slow_curve() -> bool:
    """Return whether handshakes begin with P-384 or P-521, in an OpenSSL without post-quantum groups."""
    hello = _client_hello(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)).read()
    return ssl.OPENSSL_VERSION_INFO < (3, 5) and any(share in hello for share in _SLOW_KEY_SHARES)


def _client_hello(client: ssl.SSLContext) -> ssl.MemoryBIO:
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLError):
        client.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="localhost").do_handshake()
    return hello


def _accepts(server: ssl.SSLContext, client: ssl.SSLContext) -> bool:
    """Return whether the server agrees to the algorithms that the client offers."""
    try:
        with suppress(ssl.SSLWantReadError):
            server.wrap_bio(_client_hello(client), ssl.MemoryBIO(), server_side=True).do_handshake()
    except ssl.SSLError:
        return False
    return True


def _self_test(contexts: Contexts) -> None:
    """Raise `ssl.SSLError` unless a peer with the same roots would accept the certificate in both roles."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = contexts.client.wrap_bio(to_client, to_server)
    server = contexts.server.wrap_bio(to_server, to_client, True)
    for end in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield a path to `content`, since `ssl` loads keys only from files. On Linux the file is in memory."""
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("coterie-tls")
        try:
            os.write(descriptor, content)
            yield f"/proc/self/fd/{descriptor}"
        finally:
            os.close(descriptor)
    else:
        with NamedTemporaryFile(buffering=0) as file:
            file.write(content)
            yield file.name
