"""The base class of drivers, which configure, start and query the servers of one engine."""

import abc
import asyncio
import signal
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, NamedTuple
from urllib.parse import quote

from .admin import NotYet
from .binaries import Binary, Recipe, locate
from .errors import LabError
from .keeper_client import KeeperHandle
from .network import Address, Network
from .tls import Certificates


@dataclass(frozen=True, kw_only=True)
class Options:
    """How a cluster is set up.

    Clients log in with `user` and `password`, or with a `token` (Consul). With `tls`, clients and
    members use TLS, with certificates made for the cluster. `settings` are the engine's, by its own names.
    They override those of the lab, which keep every acknowledged write. `full_build` passes over a program
    from a wheel that lacks optional features. PostgreSQL's lacks TLS, the JIT and the standard extensions.
    """

    user: str | None = None
    password: str | None = None
    token: str | None = None
    tls: bool = False
    full_build: bool = False
    settings: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if (self.user is None) != (self.password is None):
            raise LabError("user and password belong together: give both or neither")
        if self.token is not None and self.user is not None:
            raise LabError("give user and password, or a token, not both")


@dataclass(kw_only=True, eq=False)
class Member:
    """One server process of a cluster, and its files."""

    index: int
    name: str
    data: Path
    log: Path
    address: Address
    """The address at which clients reach this member."""

    state: str = "stopped"
    """`running`, `paused` (by SIGSTOP) or `stopped`."""

    pid: int | None = None

    def mark_stopped(self) -> None:
        """Record that the member's process has ended."""
        self.state = "stopped"
        self.pid = None


@dataclass(frozen=True, kw_only=True)
class Site:
    """The parts of a cluster that a driver uses: its members, network, options and supervisor process."""

    members: Sequence[Member]
    network: Network
    keeper: KeeperHandle
    options: Options
    certificates: Certificates | None
    folder: Path

    def tls_context(self) -> ssl.SSLContext | None:
        """Return the TLS context of a client of this cluster; None without TLS."""
        return self.certificates.client_context() if self.certificates is not None else None


class Driver(abc.ABC):
    """Runs servers of one engine. `Cluster` calls its methods, repeatedly where it waits for something."""

    name: ClassVar[str]
    recipe: ClassVar[Recipe]
    """How to find or install the server's executable."""
    scheme: ClassVar[str]
    tls_scheme: ClassVar[str] = ""
    """The URL scheme with TLS, if it differs from `scheme`."""
    namespace: ClassVar[str] = "prefix"
    """The name of the URL parameter that separates the data of applications which share a cluster."""
    sheds_root: ClassVar[bool] = False
    """Whether the program refuses to run as root."""
    takes_token: ClassVar[bool] = False
    votes: ClassVar[bool] = True
    """Whether members elect a leader by majority. Otherwise replicas are promoted by hand."""
    one_address: ClassVar[bool] = False
    """Whether clients are told the address of the primary, and no other."""
    emulates: ClassVar[bool] = False
    """Whether the server is an emulator. An emulator has one member, whose data ends with its process."""
    fixed_ports: ClassVar[bool] = False
    """Whether a member must advertise the port that it listens on, so that its proxy needs the same port."""
    usual_ports: ClassVar[Mapping[str, int]] = {}
    """Ports by name that all members use instead of free ones. That needs network namespaces."""
    timeout_s: ClassVar[float] = 30.0
    """The default timeout for members to become ready or to elect a leader."""

    stop_signal: ClassVar[signal.Signals] = signal.SIGTERM

    def __init__(self, site: Site) -> None:
        if site.options.token is not None and not self.takes_token:
            raise LabError(f"{self.name} knows no tokens: give user and password")
        self.site = site
        self.binary: Binary = locate(self.name, self.recipe, tls=site.options.tls or site.options.full_build)

    @property
    def size(self) -> int:
        """How many members the cluster has."""
        return len(self.site.members)

    async def prepare(self, member: Member) -> None:  # noqa: B027 - some drivers have nothing to do
        """Create a member's files before its first start. Members are prepared one at a time."""

    async def prepare_again(self, member: Member) -> None:  # noqa: B027 - most drivers have nothing to do
        """Prepare the folder of a member that ran before for its next start."""

    @abc.abstractmethod
    async def command(self, member: Member) -> list[str]:
        """Return the command line that runs a member in the foreground."""

    @abc.abstractmethod
    async def check_ready(self, member: Member) -> None:
        """Raise `NotYet` unless the member serves clients."""

    @abc.abstractmethod
    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        """Return which of the candidates, all of them running, leads. Raises `NotYet` if none does."""

    async def finish(self) -> None:  # noqa: B027 - most have nothing to do
        """Finish the first start, when all members serve: add users, for instance."""

    async def check_finished(self) -> None:  # noqa: B027 - most replicate before they answer
        """Raise `NotYet` unless all members have what `finish` has created."""

    async def promote(self, member: Member) -> None:
        """Make a replica the primary, for engines that do not elect one."""
        raise LabError(f"{self.name} elects its leaders by itself, so no member can be promoted")

    def login(self) -> str:
        """Return the part of a URL before the hosts, such as `user:password@`."""
        options = self.site.options
        if options.user is None or options.password is None:
            return ""
        return f"{quote(options.user, safe='')}:{quote(options.password, safe='')}@"

    def path(self, members: Sequence[Member]) -> str:
        """Return the part of a URL after the hosts of `members`."""
        return ""

    def url(self, members: Sequence[Member]) -> str:
        """Return the URL by which a client reaches any of `members`."""
        hosts = ",".join(str(member.address) for member in members)
        scheme = self.tls_scheme if self.tls_scheme and self.site.options.tls else self.scheme
        return f"{scheme}://{self.login()}{hosts}{self.path(members)}"

    def engine_url(self, members: Sequence[Member]) -> str:
        """Return `url`, plus any parameters that only Coterie's engine understands."""
        return self.url(members)


class Leadership(NamedTuple):
    """The latest election term that a member knows, and whether the member believes that it is the leader."""

    term: int
    is_leader: bool


async def newest_leader(
    candidates: Sequence[Member], query: Callable[[Member], Awaitable[Leadership]]
) -> Member:
    """Return the member that leads in the newest term. Raises `NotYet` if none does.

    A leader that was cut off may still believe that it leads, but in an older term.
    """
    answers = await asyncio.gather(*map(query, candidates))
    newest = max((answer.term for answer in answers), default=0)
    for member, answer in zip(candidates, answers, strict=True):
        if answer.is_leader and answer.term == newest:
            return member
    raise NotYet("no member says that it leads")
