"""The certificate authority of `coterie security ca`. Times are seconds since 1970."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from ...errors import Conflict, InvalidArgument, InvalidConfiguration
from ...ports import Entropy
from ...ports.ranges import DAY_S
from .certificates import Key, Root
from .credentials import CHAIN_FILE, DEFAULT_CLUSTER, KEY_FILE, ROOTS_FILE, node_identity, utc, write_private

__all__ = ["BACKDATE_S", "Authority", "check_name", "host_key"]

BACKDATE_S = 3900.0
"""How long before its issue a certificate is valid, so that a clock that is an hour behind accepts it."""
_ROOT_S = 3652 * DAY_S


class Authority(msgspec.Struct, frozen=True, kw_only=True):
    """A CA, as its file holds it. It has one root, or two during a roll. The last one signs."""

    cluster: str
    """The SPIFFE trust domain."""
    roots: tuple[Root, ...]

    @classmethod
    def create(
        cls, now: float, entropy: Entropy, *, cluster: str = DEFAULT_CLUSTER, cluster_key: str = ""
    ) -> Authority:
        """Return a new CA. With `cluster_key`, its first root is the one that this key derives."""
        if not re.fullmatch(r"[a-z0-9._-]{1,255}", cluster):
            raise InvalidArgument(
                f"a cluster's name consists of a-z, 0-9, '.', '-' and '_', unlike {cluster!r}"
            )
        root = Root.derive(cluster_key) if cluster_key else _new_root(now, entropy)
        return cls(cluster=cluster, roots=(root,))

    @classmethod
    def load(cls, path: Path) -> Authority:
        try:
            return msgspec.json.decode(path.read_bytes(), type=cls)
        except (OSError, msgspec.DecodeError) as error:
            raise InvalidConfiguration(
                f"the CA in {path} cannot be read: {getattr(error, 'strerror', error)}",
                hint="use the host that holds it, name its file with --ca, or make one: "
                "coterie security ca init",
            ) from error

    def save(self, path: Path) -> None:
        write_private(path, msgspec.json.format(msgspec.json.encode(self)) + b"\n")

    @property
    def bundle(self) -> bytes:
        """The roots that nodes should trust, as PEM."""
        return b"".join(root.pem for root in self.roots)

    def issue(self, app: str, name: str, public: bytes, now: float, lifetime_s: float = DAY_S) -> bytes:
        """Return a node's chain as PEM. During a roll, those who know only the old root accept it too."""
        *old, root = self.roots
        if root.not_after <= now:
            raise InvalidConfiguration(
                f"the root expired at {utc(root.not_after)}", hint="coterie security ca roll"
            )
        identity = node_identity(self.cluster, app, check_name(name))
        leaf = root.issue(identity, public, now - BACKDATE_S, now + lifetime_s)
        return leaf + b"".join(each.vouch_for(root) for each in old)

    def issue_files(
        self,
        directory: Path,
        app: str,
        name: str,
        now: float,
        entropy: Entropy,
        *,
        lifetime_s: float = DAY_S,
    ) -> bytes:
        """Write all that a node needs into `directory`, and return its chain."""
        chain = self.issue(app, check_name(name), host_key(directory, entropy).public, now, lifetime_s)
        write_private(directory / CHAIN_FILE, chain)
        write_private(directory / ROOTS_FILE, self.bundle)
        return chain

    def roll(self, now: float, entropy: Entropy) -> Authority:
        """Return the CA with a new root beside the old one."""
        if len(self.roots) > 1:
            raise Conflict("the last roll is not finished", hint="coterie security ca roll TARGET --finish")
        return msgspec.structs.replace(self, roots=(*self.roots, _new_root(now, entropy)))

    def finish_roll(self) -> Authority:
        """Return the CA without its old root."""
        if len(self.roots) == 1:
            raise Conflict("no roll is under way", hint="begin one: coterie security ca roll TARGET")
        return msgspec.structs.replace(self, roots=self.roots[-1:])


def _new_root(now: float, entropy: Entropy) -> Root:
    return Root(Key(entropy.secret(32)), now - BACKDATE_S, now + _ROOT_S)


def check_name(name: str) -> str:
    """Return `name`; raise `InvalidArgument` unless it can be the last part of a SPIFFE ID."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", name):
        raise InvalidArgument(f"a name has 1 to 64 letters, digits, '.', '-' or '_', unlike {name[:80]!r}")
    return name


def host_key(directory: Path, entropy: Entropy) -> Key:
    """Return the key in `directory`. Make one if there is none."""
    path = directory / KEY_FILE
    if not path.exists():
        write_private(path, Key(entropy.secret(32)).pem)
    try:
        return Key.from_pem(path.read_bytes())
    except (ValueError, TypeError) as error:
        raise InvalidConfiguration(
            f"{path} is not a key that Coterie has made", hint="remove it, or use another directory"
        ) from error
