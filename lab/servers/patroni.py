"""PostgreSQL under Patroni, which promotes a standby by itself. It needs root, for network namespaces."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import ClassVar

from .admin import NotYet, http_json
from .cluster import Cluster
from .driver import Member, Options, Site
from .errors import LabError
from .network import CLIENT
from .postgres import Postgres
from .registry import find

# Patroni detaches PostgreSQL from itself. A namespace for process ids makes them end together.
_CONTAINER = ("unshare", "--map-current-user", "--pid", "--mount-proc", "--kill-child")


def start_patroni(*, synchronous: bool) -> Cluster:
    """Return a cluster of three members, like `lab.start`."""
    mode = "on" if synchronous else "off"
    options = Options(settings={"synchronous_mode": mode, "synchronous_mode_strict": mode})
    return Cluster(Patroni, members=3, network="namespaces", options=options, folder=None, timeout_s=None)


class Patroni(Postgres):
    """Runs `patroni`. Settings are those of its dynamic configuration.

    A single etcd runs on the host of the clients, so a member that is cut off from them loses its lead.
    """

    votes = True
    usual_ports: ClassVar[Mapping[str, int]] = {"client": 5432, "api": 8008}
    timeout_s = 300.0

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._patroni = find("patroni")
        self._etcd = site.network.listening(CLIENT, "etcd")

    async def prepare(self, member: Member) -> None:
        if member.index == 0:
            await self._start_etcd()
        _file_of(member).write_text(json.dumps(self._configuration(member)))

    async def _start_etcd(self) -> None:
        command = [
            str(find("etcd").path),
            f"--data-dir={self.site.folder / 'etcd'}",
            f"--listen-client-urls=http://{self._etcd}",
            f"--advertise-client-urls=http://{self._etcd}",
        ]
        await self.site.keeper.spawn("etcd", command, log=self.site.folder / "etcd.log", host=CLIENT)

    def _configuration(self, member: Member) -> dict[str, object]:
        server = str(self.site.network.listening(member.name, "client"))
        api = str(self.site.network.listening(member.name, "api"))
        short_timings: dict[str, object] = {"ttl": 20, "loop_wait": 2, "retry_timeout": 5}
        return {
            "scope": "lab",
            "name": member.name,
            "etcd3": {"host": str(self._etcd)},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {
                "dcs": short_timings | dict(self.site.options.settings),
                "initdb": ["data-checksums", "no-sync", {"encoding": "UTF8"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": server,
                "connect_address": server,
                "bin_dir": str(self.binary.beside("initdb").parent),
                "data_dir": str(member.data),
                "pgpass": str(member.data.parent / "pgpass"),
                "use_pg_rewind": True,
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "authentication": {
                    "superuser": {"username": self._user},
                    "replication": {"username": "copy"},
                },
                "pg_hba": ["local all all trust", "host all,replication all samenet trust"],
                "parameters": {
                    "unix_socket_directories": str(member.data.parent),
                    "dynamic_shared_memory_type": "mmap",
                },
            },
        }

    async def prepare_again(self, member: Member) -> None:
        """Do nothing: Patroni rewinds a former primary."""

    async def command(self, member: Member) -> list[str]:
        return [*_CONTAINER, str(self._patroni.path), str(_file_of(member))]

    async def check_ready(self, member: Member) -> None:
        """Raise `NotYet` unless the member leads or streams, and the cluster could survive a failover."""
        self._primary = await self.find_leader(self.site.members)
        api = await self.site.network.admin(self._primary.name, "api")
        roles = {each["role"] for each in (await http_json(api, "/cluster"))["members"]}
        if self.site.options.settings["synchronous_mode"] == "on" and "sync_standby" not in roles:
            raise NotYet("no standby is synchronous")
        await super().check_ready(member)

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        for member in candidates:
            with suppress(NotYet):
                await http_json(await self.site.network.admin(member.name, "api"), "/primary")
                return member
        raise NotYet("no member is the primary")

    async def promote(self, member: Member) -> None:
        raise LabError("Patroni chooses the standby to promote", hint="use `switch_over`")

    async def switch_over(self) -> None:
        """Have the primary shut down in order, and hand over to a standby of Patroni's choice."""
        program = str(self._patroni.beside("patronictl"))
        any_member = self.site.members[0]
        command = [program, "-c", str(_file_of(any_member)), "switchover", "--force"]
        await self.site.keeper.run(command, log=self.site.folder / "patronictl.log", host=CLIENT)


def _file_of(member: Member) -> Path:
    return member.data.parent / "patroni.yaml"
