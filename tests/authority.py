"""A certificate authority for tests. It stands in for the platform, which writes a node's certificate files.

It signs with Ed25519 and takes the time as an argument, so that it also works in the simulator.
"""

import os
from pathlib import Path
from typing import NamedTuple

from cryptography.hazmat.primitives.serialization import load_pem_private_key

from coterie._core.system import SystemEntropy
from coterie.peers.tls.certificates import Key, Root

DAY_S = 86400
BACKDATE_S = 3900


def write_private(path: Path, content: bytes) -> None:
    """Replace a file atomically with one that only its owner can read."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    new = path.with_name(f".{path.name}.new")
    new.touch(mode=0o600)
    with new.open("wb", buffering=0) as file:
        file.write(content)
        os.fsync(file.fileno())  # Otherwise a simulated power cut can leave half of a key.
    new.replace(path)


def new_root(now: float) -> Root:
    return Root(Key(SystemEntropy().secret(32)), now - BACKDATE_S, now + 3652 * DAY_S)


def host_key(directory: Path) -> Key:
    """Return the key in `directory`. Make one if there is none."""
    path = directory / "tls.key"
    if not path.exists():
        write_private(path, Key(SystemEntropy().secret(32)).pem)
    return Key(load_pem_private_key(path.read_bytes(), None).private_bytes_raw())


class Authority(NamedTuple):
    """It has one root, or two while the root is replaced. The last one signs."""

    roots: tuple[Root, ...]

    @classmethod
    def create(cls, now: float) -> Authority:
        return cls((new_root(now),))

    @property
    def bundle(self) -> bytes:
        return b"".join(root.pem for root in self.roots)

    def issue_files(
        self, directory: Path, app: str, name: str, now: float, lifetime_s: float = DAY_S
    ) -> None:
        """Write a node's files. An old root cross-signs the new one, for peers that know only the old."""
        *old, root = self.roots
        identity = f"spiffe://coterie/app/{app}/node/{name}"
        chain = root.issue(identity, host_key(directory).public, now - BACKDATE_S, now + lifetime_s)
        for each in old:
            chain += each._sign(root.name, root.key.public, root.not_before, root.not_after, identity="")
        write_private(directory / "tls.crt", chain)
        write_private(directory / "ca.crt", self.bundle)

    def roll(self, now: float) -> Authority:
        return Authority((*self.roots, new_root(now)))

    def finish_roll(self) -> Authority:
        return Authority(self.roots[-1:])
