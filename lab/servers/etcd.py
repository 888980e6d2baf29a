"""etcd. It acknowledges a write when that is on the disks of a majority."""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from .admin import NotYet, http_json
from .binaries import Recipe
from .driver import Driver, Leadership, Member, newest_leader
from .errors import LabError


class Etcd(Driver):
    """Runs `etcd`. Settings are its flags without the leading dashes, such as `heartbeat-interval`."""

    name = "etcd"
    recipe: ClassVar[Recipe] = Recipe(program="etcd", go_module="go.etcd.io/etcd/server/v3", version="v3.7.4")
    scheme = "etcd"

    _token: str | None = None

    async def command(self, member: Member) -> list[str]:
        network = self.site.network
        certificates = self.site.certificates
        http = "https" if certificates is not None else "http"
        # etcd wants the same address of a member from all others, so they share one proxy to it.
        peers = {
            other.name: f"{http}://{await network.peer(None, other.name, 'peer')}"
            for other in self.site.members
        }
        flags = {
            "name": member.name,
            "data-dir": str(member.data),
            "listen-client-urls": f"{http}://{network.listening(member.name, 'client')}",
            "advertise-client-urls": f"{http}://{member.address}",
            "listen-peer-urls": f"{http}://{network.listening(member.name, 'peer')}",
            "initial-advertise-peer-urls": peers[member.name],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items()),
            "initial-cluster-state": "new",
            "initial-cluster-token": "coterie-lab",
            "log-level": "warn",
        }
        if certificates is not None:
            for kind in ("", "peer-"):
                flags[f"{kind}cert-file"] = str(certificates.certificate)
                flags[f"{kind}key-file"] = str(certificates.key)
                flags[f"{kind}trusted-ca-file"] = str(certificates.ca)
                flags[f"{kind}client-cert-auth"] = "true"
        flags |= self.site.options.settings
        return [str(self.binary.path), *(f"--{flag}={value}" for flag, value in flags.items())]

    async def _request(self, member: Member, path: str, body: Mapping[str, object]) -> dict[str, Any]:
        address = await self.site.network.admin(member.name, "client")
        headers = {"Authorization": self._token} if self._token is not None else {}
        return dict(await http_json(address, path, body, tls=self.site.tls_context(), headers=headers))

    async def check_ready(self, member: Member) -> None:
        status = await self._request(member, "/v3/maintenance/status", {})
        if not int(status.get("leader", 0)):
            raise NotYet(f"no leader yet: {status}")
        if status.get("errors"):
            raise NotYet(f"errors: {status['errors']}")

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        async def query(member: Member) -> Leadership:
            try:
                status = await self._request(member, "/v3/maintenance/status", {})
            except NotYet:
                return Leadership(term=0, is_leader=False)
            term = int(status.get("raftTerm", 0))
            return Leadership(term, is_leader=status.get("leader") == status["header"]["member_id"])

        return await newest_leader(candidates, query)

    async def finish(self) -> None:
        """Add the user, with the rights of `root`, and require passwords."""
        options = self.site.options
        if options.user is None:
            return
        first = self.site.members[0]
        names = dict.fromkeys(["root", options.user])
        try:
            await self._request(first, "/v3/auth/role/add", {"name": "root"})
            for name in names:
                await self._request(first, "/v3/auth/user/add", {"name": name, "password": options.password})
                await self._request(first, "/v3/auth/user/grant", {"user": name, "role": "root"})
            await self._request(first, "/v3/auth/enable", {})
            login = {"name": options.user, "password": options.password}
            self._token = (await self._request(first, "/v3/auth/authenticate", login))["token"]
        except NotYet as error:
            raise LabError(f"etcd's users could not be set up: {error}") from error
