"""Stands in for the DNS of Kubernetes or Compose, where a name has the address of every replica."""

import socket
import struct
from socketserver import BaseRequestHandler, UDPServer

_HEADER_BYTES = 12
_TYPE_A = b"\0\1"
_FOUND, _NO_SUCH_NAME = 0x8580, 0x8583
"""The flags of a response (RFC 1035, section 4.1.1)."""


class NameServer(UDPServer):
    """Answers from `records`, which a test may change at any time."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.records: dict[str, list[str]] = {}
        """The IPv4 addresses of each name."""
        self.unknown: list[str] = []
        """The name in each query that found no address."""

    def answer(self, query: bytes) -> bytes:
        labels, end = [], _HEADER_BYTES
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += 1 + length
        name = ".".join(labels)
        known = list(self.records.get(name, ()))
        if not known:
            self.unknown.append(name)
        addresses = known if query[end + 1 : end + 3] == _TYPE_A else []
        header = query[:2] + struct.pack("!5H", _FOUND if known else _NO_SUCH_NAME, 1, len(addresses), 0, 0)
        record = struct.pack("!3HIH", 0xC000 + _HEADER_BYTES, 1, 1, 0, 4)  # It points to the query's name.
        answers = b"".join(record + socket.inet_aton(each) for each in addresses)
        return header + query[_HEADER_BYTES : end + 5] + answers


class _Handler(BaseRequestHandler):
    server: NameServer

    def handle(self) -> None:
        query, sock = self.request
        sock.sendto(self.server.answer(query), self.client_address)
