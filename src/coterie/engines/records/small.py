"""Code that the ZooKeeper and Consul engines share: URL parsing, key escaping, and their guarantees."""

import re
from dataclasses import dataclass
from typing import ClassVar, Self

from coterie import Durability
from coterie._core.engines.common.urls import as_fields, options_of, split_url
from coterie.engines.api import Consistency, SharingScope, StoreGuarantees, mask_url
from coterie.errors import CorruptData, InvalidConfiguration

from ..urls import CERTIFICATES, login_of, servers_of
from .server import RecordConfig

_SPECIAL = re.compile(rb"[^A-Za-z0-9_/-]")
_NAME = re.compile(r"(?:[A-Za-z0-9_:-]|~[0-9a-f]{2})*")
_ESCAPE = re.compile(rb"~(..)")


@dataclass(frozen=True, kw_only=True)
class MembersConfig(RecordConfig):
    """The settings for a ZooKeeper or Consul cluster. The client uses one member until that fails."""

    scheme: ClassVar[str]
    port: ClassVar[int]
    login: ClassVar[str]
    """A placeholder for the login part of a URL, such as `user:password`, for use in error hints."""

    endpoints: tuple[str, ...]
    """`host:port` of each member."""
    attempt_timeout_s: float = 4.0
    """How long a member may take to answer before the client turns to another."""

    @classmethod
    def from_url(cls, url: str) -> Self:
        """Return the configuration for a URL. An `s` after the scheme turns TLS on, as do certificates."""
        parts = split_url(url)
        scheme = cls.scheme
        if not parts.netloc or parts.path not in {"", "/"} or parts.fragment:
            raise InvalidConfiguration(
                f"{mask_url(url)!r} must name at least one {scheme} server",
                hint=f"write {scheme}://{cls.login}@host1:{cls.port},host2:{cls.port}?prefix=shop",
            )
        options = options_of(parts, ("prefix", "timeout_s", *CERTIFICATES))
        endpoints = servers_of(parts, cls.port)
        return cls(
            endpoints=endpoints,
            server_name=f"{scheme} at {','.join(endpoints)}",
            tls=parts.scheme != scheme or any(name in options for name in CERTIFICATES),
            **login_of(parts),
            **as_fields(cls, options),
        )


def small_store(
    engine: str,
    durability: Durability,
    *notes: str,
    max_value_bytes: int,
    max_commit_keys: int,
) -> StoreGuarantees:
    """Return the guarantees of a server that keeps all data in memory, and cannot page through its keys."""
    return StoreGuarantees(
        engine=engine,
        consistency=Consistency.LINEARIZABLE,
        durability=durability,
        scope=SharingScope.NETWORK,
        max_value_bytes=max_value_bytes,
        max_commit_keys=max_commit_keys,
        max_keys=10_000,
        notes=("It is for members, locks, leaders, schedules and configuration: up to 10,000 keys.", *notes),
    )


def common_prefix(start: bytes, end: bytes) -> bytes:
    """Return the prefix that all keys from `start` up to `end` have."""
    for index, (first, last) in enumerate(zip(start, end, strict=False)):
        if first != last:
            return start[:index]
    return start


def escaped(key: bytes) -> str:
    """Encode a key as a printable name without slashes or dots. The encoding preserves prefixes."""
    return _SPECIAL.sub(lambda found: b"~%02x" % found[0][0], key).decode().replace("/", ":")


def unescaped(name: str) -> bytes:
    """Decode a name that `escaped` has produced. Raises `CorruptData` if the name is malformed."""
    if not _NAME.fullmatch(name):
        raise CorruptData(
            f"the key {name!r:.100} under Coterie's prefix was written by another program",
            hint="remove it, or use another prefix",
        )
    key = name.replace(":", "/").encode()
    if "~" not in name:
        return key
    return _ESCAPE.sub(lambda found: bytes.fromhex(found[1].decode()), key)
