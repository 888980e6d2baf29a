"""Turns off TLS for connections to fakes of external servers, which have no certificates."""

import ssl
from collections.abc import Callable, Container

from .environment import Environment
from .patches import Patches


def patch(patches: Patches, names: Container[str]) -> None:
    """Let connections to the hosts `names` go without TLS, whatever their clients ask for."""

    def is_plain(options: dict[str, object]) -> bool:
        name = options.get("server_hostname")
        return (name.decode() if isinstance(name, bytes) else name) in names

    def wrap_socket(
        _here: Environment, original: Callable[..., object], context: object, sock: object, **options: object
    ) -> object:
        return sock if is_plain(options) else original(context, sock, **options)

    def wrap_bio(
        _here: Environment,
        original: Callable[..., object],
        context: object,
        *buffers: ssl.MemoryBIO,
        **options: object,
    ) -> object:
        if is_plain(options):
            return _Plain(*buffers)
        return original(context, *buffers, **options)

    patches.simulate(ssl.SSLContext, {"wrap_socket": wrap_socket, "wrap_bio": wrap_bio})
    # Loading the system's CA certificates would cost each client a tenth of a simulation's run time.
    unused = ("load_verify_locations", "set_default_verify_paths")
    patches.simulate(ssl.SSLContext, dict.fromkeys(unused, _nothing))


def _nothing(*_args: object, **_options: object) -> None:
    return None


class _Plain:
    """An `ssl.SSLObject` that does not encrypt."""

    do_handshake = unwrap = cipher = compression = getpeercert = selected_alpn_protocol = _nothing
    get_channel_binding = get_unverified_chain = version = _nothing

    def __init__(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> None:
        self._incoming = incoming
        self.write = outgoing.write

    def read(self, size: int = 1024, buffer: memoryview | None = None) -> bytes | int:
        if not self._incoming.pending and not self._incoming.eof:
            raise ssl.SSLWantReadError
        data = self._incoming.read(size)
        if buffer is None:
            return data
        buffer[: len(data)] = data
        return len(data)
