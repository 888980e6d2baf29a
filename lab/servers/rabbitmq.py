"""RabbitMQ, for clients of AMQP 0-9-1. The members find each other without Erlang's port mapper, epmd."""

import secrets
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from .admin import NotYet
from .binaries import Recipe
from .driver import Driver, Member
from .errors import LabError

_PORT_MAPPER = """-module(erl_epmd).
-compile(export_all).
start_link() -> ignore.
register_node(_Name, _Port, _Family) -> {ok, os:system_time(second)}.
register_node(Name, Port) -> register_node(Name, Port, inet).
names(_Host) -> {ok, []}.
listen_port_please(_Name, _Host) -> {ok, 0}.
address_please(_Name, Host, Family) -> inet:getaddr(Host, Family).
port_please(Name, Host, _Timeout) -> port_please(Name, Host).
port_please(Name, Host) when is_atom(Name) -> port_please(atom_to_list(Name), Host);
port_please("rabbitmq-" ++ Index, _Host) -> {port, list_to_integer(os:getenv("LAB_PEER_" ++ Index)), 6};
port_please(_Name, _Host) -> noport.
"""
"""Replaces Erlang's client of epmd, a daemon that would outlive the cluster and bypass the lab's proxies.

It shadows the original module, because RabbitMQ calls that by name whatever `-epmd_module` says."""
_SMALL_MACHINE = "+S 2:2 +SDcpu 1 +sbwt none +sbwtdcpu none +sbwtdio none +Q 65536"
"""Erlang flags for few threads and no busy waiting, since the members share their CPUs with the tests."""
_STARTED = b"Server startup complete"


def _find_above(programs: Sequence[Path], *patterns: str) -> Path:
    """Return the match of a pattern in the nearest folder above one of `programs`."""
    for program in programs:
        for folder in program.resolve().parents:
            for pattern in patterns:
                found = sorted(folder.glob(pattern))
                if found:
                    return found[-1]
    raise LabError(f"the installation of {programs[0]} has no {patterns[0]}")


def _application(program: Path) -> Path:
    """Return the folder `plugins/rabbit-VERSION` of an installation."""
    return _find_above([program], "plugins/rabbit-[0-9]*", "lib/rabbitmq/lib/*/plugins/rabbit-[0-9]*")


class RabbitMQ(Driver):
    """Runs RabbitMQ. Settings are those of rabbitmq.conf. Each queue has a leader, but the cluster has none.

    The driver starts Erlang itself, because Debian's scripts only work where the package is installed.
    TLS and passwords are for clients. Members authenticate each other with a random cookie.
    """

    name = "rabbitmq"
    recipe: ClassVar[Recipe] = Recipe(
        program="rabbitmq-server",
        conda="rabbitmq-server",
        version="4.2.5",
        read_version=lambda program: _application(program).name.removeprefix("rabbit-"),
    )
    scheme = "amqp"
    tls_scheme = "amqps"
    timeout_s: ClassVar[float] = 300.0

    def _erlang(self, variables: dict[str, object], *arguments: str) -> list[str]:
        programs = [self.binary.path, Path(shutil.which("erl") or self.binary.path)]
        launcher = _find_above(programs, "lib/erlang/erts-*/bin/erlexec", "erts-*/bin/erlexec")
        own = {"ROOTDIR": launcher.parents[2], "BINDIR": launcher.parent, "EMU": "beam", "PROGNAME": "erl"}
        own |= {"HOME": self.site.folder, "ERL_CRASH_DUMP_SECONDS": 0, **self.binary.environment()}
        given = [f"{name}={value}" for name, value in (own | variables).items()]
        return ["env", *given, str(launcher), *_SMALL_MACHINE.split(), "-noinput", *arguments]

    def _node(self, member: Member) -> str:
        return f"{member.name}@{self.site.network.listening(member.name, 'peer').host}"

    async def prepare(self, member: Member) -> None:
        if member.index == 0:
            await self._prepare_cluster(member)
        options = self.site.options
        settings = {
            **self._listeners(member),
            "default_user": options.user or "guest",
            "default_pass": options.password or "guest",
            "loopback_users": "none",
            "log.console": "true",
            "log.console.use_colors": "off",
            "log.file": self._boot_log(member),
            "net_ticktime": 20,  # Seconds until a silent member counts as down. The default is 60.
            "cluster_partition_handling": "pause_minority",
            "distribution.listener.interface": self.site.network.listening(member.name, "peer").host,
        }
        if self.size > 1:
            settings["cluster_formation.peer_discovery_backend"] = "classic_config"
            for other in self.site.members:
                settings[f"cluster_formation.classic_config.nodes.{other.index}"] = self._node(other)
        lines = [f"{name} = {value}\n" for name, value in {**settings, **options.settings}.items()]
        (member.data.parent / "rabbitmq.conf").write_text("".join(lines))

    async def _prepare_cluster(self, first: Member) -> None:
        folder = self.site.folder
        (folder / "enabled_plugins").write_text("[].\n")
        (folder / ".erlang.cookie").touch(mode=0o600)
        (folder / ".erlang.cookie").write_text(secrets.token_hex())
        (folder / "erl_epmd.erl").write_text(_PORT_MAPPER)
        build = 'file:set_cwd(os:getenv("HOME")), {ok, _} = compile:file(erl_epmd), halt().'
        await self.site.keeper.run(self._erlang({}, "-eval", build), log=first.log, within_s=self.timeout_s)

    def _listeners(self, member: Member) -> dict[str, object]:
        address = self.site.network.listening(member.name, "client")
        certificates = self.site.certificates
        if certificates is None:
            return {"listeners.tcp.1": address}
        return {
            "listeners.tcp": "none",
            "listeners.ssl.1": address,
            "ssl_options.cacertfile": certificates.ca,
            "ssl_options.certfile": certificates.certificate,
            "ssl_options.keyfile": certificates.key,
            "ssl_options.verify": "verify_peer",
            "ssl_options.fail_if_no_peer_cert": "true",
        }

    def _boot_log(self, member: Member) -> Path:
        """Return the file with what a member has logged since its last start."""
        return member.data.parent / "boot.log"

    async def command(self, member: Member) -> list[str]:
        network = self.site.network
        folder = member.data.parent
        plugins = _application(self.binary.path).parent
        self._boot_log(member).write_bytes(b"")
        variables: dict[str, object] = {
            "ERL_LIBS": plugins,
            # In the environment, so that they also hold for the helper nodes that RabbitMQ starts.
            "ERL_FLAGS": f'-start_epmd false -pa "{self.site.folder}"',
            "RABBITMQ_HOME": plugins.parent,
            "RABBITMQ_PLUGINS_DIR": plugins,
            "RABBITMQ_NODENAME": self._node(member),
            "RABBITMQ_USE_LONGNAME": "true",
            "RABBITMQ_DIST_PORT": network.listening(member.name, "peer").port,
            "RABBITMQ_CONFIG_FILE": folder / "rabbitmq.conf",
            "RABBITMQ_CONF_ENV_FILE": folder / "rabbitmq-env.conf",  # Not the machine's own.
            "RABBITMQ_ADVANCED_CONFIG_FILE": folder / "advanced.config",
            "RABBITMQ_CONFIG_FILES": folder / "conf.d",
            "RABBITMQ_ENABLED_PLUGINS_FILE": self.site.folder / "enabled_plugins",
            "RABBITMQ_MNESIA_BASE": member.data,
            "RABBITMQ_LOG_BASE": folder,
        }
        for other in self.site.members:
            address = network.listening(member.name, "peer")
            if other is not member:
                address = await network.peer(member.name, other.name, "peer")
            variables[f"LAB_PEER_{other.index}"] = address.port
        boot = "-boot start_sasl -s rabbit boot -kernel prevent_overlapping_partitions false"
        return self._erlang(variables, *boot.split(), "-syslog", "logger", "[]")

    async def check_ready(self, member: Member) -> None:
        logged = self._boot_log(member).read_bytes()
        if logged.rfind(_STARTED) <= logged.rfind(
            b"Stopping RabbitMQ"
        ):  # A member in a minority stops serving.
            raise NotYet(f"{member.name} has not finished starting")

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        """Return the first candidate. RabbitMQ has no single leader: every server can serve every queue."""
        if not candidates:
            raise NotYet("no member reaches a majority")
        return candidates[0]
