"""Consul. It acknowledges a write when that is on the disks of a majority."""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, ClassVar
from urllib.parse import quote

from .admin import NotYet, http_json
from .binaries import Recipe
from .driver import Driver, Leadership, Member, Site, newest_leader
from .errors import LabError


class Consul(Driver):
    """Runs `consul agent -server`. Settings are the top-level keys of its configuration, with JSON values.

    TLS applies only to clients. A `token` switches ACLs on, and has all permissions.
    """

    name = "consul"
    # Since 1.17, Consul has no open-source licence.
    recipe: ClassVar[Recipe] = Recipe(program="consul", conda="consul", version="1.7.3")
    scheme = "consul"
    tls_scheme = "consuls"
    takes_token = True
    fixed_ports = True
    timeout_s: ClassVar[float] = 60.0

    def __init__(self, site: Site) -> None:
        if site.options.user is not None:
            raise LabError("consul knows no users: give a token")
        super().__init__(site)

    async def prepare(self, member: Member) -> None:
        network = self.site.network
        certificates = self.site.certificates
        client = network.listening(member.name, "client")
        gossip = network.listening(member.name, "gossip")
        peer = await network.peer(None, member.name, "peer")
        others = [await network.peer(None, each.name, "gossip") for each in self.site.members]
        ports = {"server": peer.port, "serf_lan": gossip.port, "http": -1, "dns": -1, "serf_wan": -1}
        settings: dict[str, object] = {
            "server": True,
            "node_name": member.name,
            "data_dir": str(member.data),
            "bootstrap_expect": self.size,
            "bind_addr": client.host,
            "client_addr": client.host,
            "advertise_addr": peer.host,
            "ports": {**ports, "http" if certificates is None else "https": client.port},
            "retry_join": [str(each) for each in others if each.port != gossip.port],
            "retry_interval": "200ms",
            "performance": {"raft_multiplier": 1},
            # Probes are UDP, which the proxies do not pass on. Raft notices a failed member without them.
            "gossip_lan": {"probe_interval": "24h"},
            "autopilot": {"cleanup_dead_servers": False},
            "limits": {"http_max_conns_per_client": 10_000, "rpc_max_conns_per_client": 10_000},
            "disable_update_check": True,
            "disable_coordinates": True,
            "log_level": "warn",
        }
        token = self.site.options.token
        if token is not None:
            tokens = {"master": token, "agent": token}
            settings["acl"] = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        if certificates is not None:
            settings |= {"ca_file": str(certificates.ca), "verify_incoming_https": True}
            settings |= {"cert_file": str(certificates.certificate), "key_file": str(certificates.key)}
        for name, value in self.site.options.settings.items():
            settings[name] = value
            with suppress(ValueError):  # A text needs no quotes.
                settings[name] = json.loads(value)
        file = member.data.parent / "consul.json"
        file.touch(mode=0o600)
        file.write_text(json.dumps(settings, indent=1))

    async def command(self, member: Member) -> list[str]:
        return [str(self.binary.path), "agent", f"-config-file={member.data.parent / 'consul.json'}"]

    async def _request(self, member: Member, path: str) -> Any:
        address = await self.site.network.admin(member.name, "client")
        token = self.site.options.token
        headers = {} if token is None else {"X-Consul-Token": token}
        return await http_json(address, f"/v1/{path}", tls=self.site.tls_context(), headers=headers)

    async def check_ready(self, member: Member) -> None:
        """Raise `NotYet` until a consistent read through this member finds a node in Consul's catalog."""
        if not await self._request(member, "catalog/nodes?consistent"):
            raise NotYet("the leader is still taking over")

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        async def query(member: Member) -> Leadership:
            try:
                raft = (await self._request(member, "agent/self"))["Stats"]["raft"]
            except NotYet:
                return Leadership(term=0, is_leader=False)
            return Leadership(term=int(raft["term"]), is_leader=raft["state"] == "Leader")

        return await newest_leader(candidates, query)

    def login(self) -> str:
        token = self.site.options.token
        return "" if token is None else f":{quote(token, safe='')}@"

    def engine_url(self, members: Sequence[Member]) -> str:
        certificates = self.site.certificates
        url = self.url(members)
        if certificates is not None:
            url += f"?{certificates.query()}"
        return url
