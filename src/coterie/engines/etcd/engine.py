"""Opens and closes the engine for etcd."""

import asyncio
import os
from collections.abc import Iterable

from coterie._core.ports.engine import Space
from coterie._core.ports.usage import Usage

# gRPC reads this variable on import. By default, gRPC logs to the terminal whenever this process forks.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

from coterie.engines.api import Clock, Entropy
from coterie.errors import PermissionDenied

from .client import EtcdClient
from .compaction import Compactor
from .config import EtcdConfig
from .guarantees import guarantees
from .messages import MemberListResponse, RangeRequest, StatusResponse
from .store import EtcdStore

_STATUS = "/etcdserverpb.Maintenance/Status"
_MEMBERS = "/etcdserverpb.Cluster/MemberList"
_DEFAULT_QUOTA = 2 * 1024**3


class EtcdEngine:
    """`Engine` on etcd: a Store, over one HTTP/2 connection to one member at a time."""

    name = "etcd"
    log = None

    def __init__(self, client: EtcdClient, store: EtcdStore) -> None:
        self.client: EtcdClient = client
        self.store: EtcdStore = store
        self.compactor: Compactor = Compactor(client)
        self._closing: asyncio.Task[None] | None = None

    @classmethod
    async def open(cls, config: EtcdConfig, entropy: Entropy) -> EtcdEngine:
        """Connect, and find out what the cluster guarantees. Raises as `open_engine` does."""
        client = EtcdClient(config, entropy)
        try:
            # A read needs a leader and the login: if it succeeds, other calls will.
            request = RangeRequest(key=f"{config.prefix}/k/".encode(), keys_only=True)
            await client.read(request, once=True)
            status = StatusResponse.FromString(await _call_if_permitted(client, _STATUS))
            listed = MemberListResponse.FromString(await _call_if_permitted(client, _MEMBERS))
            voters = sum(not member.is_learner for member in listed.members)
            engine = cls(client, EtcdStore(client, guarantees(voters, status.version)))
            await engine.compactor.mark_if_missing()
        except BaseException:
            await client.close()
            raise
        return engine

    async def space(self) -> Space:
        """See `HasSpace`. A server before 3.6 does not tell its quota, so the default is assumed."""
        status = StatusResponse.FromString(await _call_if_permitted(self.client, _STATUS))
        quota = status.db_size_quota or _DEFAULT_QUOTA
        kept = await self.compactor.kept_history()
        return Space(
            status.db_size_in_use,
            quota,
            "--quota-backend-bytes",
            is_history_kept=kept is not None,
            foreign_key="" if kept is None else kept.foreign_key,
        )

    def queues(self) -> Iterable[Usage]:
        """Return the length and the limit of each request queue."""
        yield Usage("engine", "etcd requests", self.client.pending_calls, self.client.config.max_waiting)

    def statistics(self) -> dict[str, int | float | str]:
        return {
            "store_watches": len(self.store.watches),
            "member": self.client.config.endpoints[self.client.member],
            "member_switches": self.client.switches,
            "compacted_revision": self.compactor.compacted,
        }

    async def close(self) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        await self.store.close()
        await self.client.close()


async def _call_if_permitted(client: EtcdClient, method: str) -> bytes:
    """Call a method without arguments, and return its response, or empty bytes if permission is denied."""
    try:
        return await client.call(method, b"", once=True)
    except PermissionDenied:
        return b""


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> EtcdEngine:
    """Open the engine at `url`; see `EtcdConfig.from_url`.

    Raises `InvalidConfiguration` for a URL that is invalid, `PermissionDenied` for a refused login,
    `Unavailable` when no member answers or there is no leader.
    """
    return await EtcdEngine.open(EtcdConfig.from_url(url), entropy)
