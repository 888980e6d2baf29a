"""Consul. It acknowledges a write when that is on the disks of a majority."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, ClassVar
from urllib.parse import quote

from .admin import NotYet, http_json
from .binaries import Recipe
from .driver import Driver, Member, Site, newest_leader
from .errors import LabError

__all__ = ["Consul"]


class Consul(Driver):
    """`consul agent -server`. Settings are the outer keys of its configuration, with values in JSON.

    TLS is for clients. A `token` switches ACLs on, and may do everything.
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
        network, made = self.site.network, self.site.certificates
        client, gossip = (network.listening(member.name, port) for port in ("client", "gossip"))
        peer = await network.peer(None, member.name, "peer")
        others = [await network.peer(None, each.name, "gossip") for each in self.site.members]
        ports = {"server": peer.port, "serf_lan": gossip.port, "http": -1, "dns": -1, "serf_wan": -1}
        settings: dict[str, Any] = {
            "server": True,
            "node_name": member.name,
            "data_dir": str(member.data),
            "bootstrap_expect": self.size,
            "bind_addr": client.host,
            "client_addr": client.host,
            "advertise_addr": peer.host,
            "ports": {**ports, "http" if made is None else "https": client.port},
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
        if (token := self.site.options.token) is not None:
            tokens = {"master": token, "agent": token}
            settings["acl"] = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        if made is not None:
            settings |= {"ca_file": str(made.ca), "verify_incoming_https": True}
            settings |= {"cert_file": str(made.certificate), "key_file": str(made.key)}
        for name, value in self.site.options.settings.items():
            settings[name] = value
            with suppress(ValueError):  # A text needs no quotes.
                settings[name] = json.loads(value)
        (file := member.data.parent / "consul.json").touch(mode=0o600)
        file.write_text(json.dumps(settings, indent=1))

    async def command(self, member: Member) -> list[str]:
        return [str(self.binary.path), "agent", f"-config-file={member.data.parent / 'consul.json'}"]

    async def _ask(self, member: Member, path: str) -> Any:
        address, token = await self.site.network.admin(member.name, "client"), self.site.options.token
        headers = {} if token is None else {"X-Consul-Token": token}
        return await http_json(address, f"/v1/{path}", tls=self.site.trust(), headers=headers)

    async def check_ready(self, member: Member) -> None:
        """Return if the leader answers through this member. It lists itself when it is done taking over."""
        if not await self._ask(member, "catalog/nodes?consistent"):
            raise NotYet("the leader is still taking over")

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        async def ask(member: Member) -> tuple[int, bool]:
            try:
                raft = (await self._ask(member, "agent/self"))["Stats"]["raft"]
            except NotYet:
                return 0, False
            return int(raft["term"]), raft["state"] == "Leader"

        return await newest_leader(candidates, ask)

    def login(self) -> str:
        token = self.site.options.token
        return "" if token is None else f":{quote(token, safe='')}@"

    def engine_url(self, members: Sequence[Member]) -> str:
        made = self.site.certificates
        return self.url(members) + ("" if made is None else f"?{made.query()}")
