"""`coterie security ca`: a small certificate authority for the nodes of an app.

The commands import `security.pki` when they run, so that `--help` works without the extra `security`.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, TypeVar

from ..errors import AlreadyExists, Conflict, InvalidArgument
from ..gateway.admin.registry import Cli
from ..kernel import Runtime
from ..kernel.membership import MembershipBlock
from ..node import App, NodeConfig
from ..ports.system import SystemEntropy
from ..security.pki import revocation
from ..security.pki.credentials import CHAIN_FILE, DEFAULT_CLUSTER, node_identity, utc
from .generator import Program, command
from .options import always_audit, connected, place_of, with_runtime
from .output import echo

if TYPE_CHECKING:
    from ..security.pki.authority import Authority

__all__ = ["deny", "init", "issue", "roll"]

T = TypeVar("T")
_Ca = Annotated[Path | None, Cli(metavar="FILE", help="The CA's file; by default .coterie/<app>.ca.")]
_Lifetime = Annotated[float, Cli("--for", time=("1s", "3650d"), help="How long the certificate lasts.")]
_LIFETIME_S = 90 * 86400


def _file(program: Program, given: Path | None) -> Path:
    """Return where the CA's file is or would be."""
    return given or Path(program.config.data, f"{program.app.name}.ca")


def _authority(file: Path) -> Authority:
    from ..security.pki.authority import Authority

    return Authority.load(file)


def _trust_domain(file: Path, directory: Path) -> str:
    """Return the CA's trust domain. A host without the CA's file knows it from its own certificate."""
    from ..security.pki.certificates import ROOT_PREFIX, parse_pem

    with suppress(OSError, ValueError):
        own = parse_pem((directory / CHAIN_FILE).read_bytes())
        if own.issuer.startswith(ROOT_PREFIX) and not file.exists():
            return own.identity.split("/")[2]
    return _authority(file).cluster


def _audited(program: Program, body: Callable[[Runtime], Awaitable[T]]) -> T:
    """Record the command in the audit log, then run `body`. It calls no node, so it needs no certificate."""
    always_audit()
    without_tls = replace(program.config, tls="mesh", certificates="", tls_members="", tls_peers="")
    return with_runtime(program.app, without_tls, body)


def _report_certificate(program: Program, directory: Path, **facts: object) -> None:
    """Say which certificate is in `directory`."""
    from ..security.pki.certificates import parse_pem

    made = parse_pem((directory / CHAIN_FILE).read_bytes())
    text = f"{directory} has the certificate of {made.identity}, valid until {utc(made.not_after)}."
    program.report(text, identity=made.identity, expires=made.not_after, directory=str(directory), **facts)


@command("security ca init")
def init(
    program: Program,
    *,
    host: Annotated[str, Cli("--name")] = "",
    cluster: str = DEFAULT_CLUSTER,
    lifetime_s: _Lifetime = _LIFETIME_S,
    from_key: bool = False,
    ca: _Ca = None,
) -> None:
    """Make the CA, and a certificate for this host.

    Options:
        --name NAME: The name in this host's certificate; by default its host name.
        --cluster NAME: The SPIFFE trust domain.
        --from-key: Begin with the cluster key's root, to move without a stop.

    Examples:
        coterie security ca init shop:app
        coterie security ca init shop:app --cluster prod.example.org --for 8h
    """
    from ..security.pki.authority import Authority

    app, config, target, file = program.app, program.config, program.target, _file(program, ca)
    directory = config.certificate_directory(app.name)
    for path in (file, directory / CHAIN_FILE):
        if path.exists():
            raise AlreadyExists(
                f"{path} exists already", hint="`coterie security ca roll` replaces the root of a CA"
            )
    if from_key and (not config.cluster_key or cluster != DEFAULT_CLUSTER):
        raise InvalidArgument("--from-key needs COTERIE_CLUSTER_KEY, and cannot be combined with --cluster")
    now, entropy, key = time.time(), SystemEntropy(), config.lines("cluster_key")[0] if from_key else ""
    authority = Authority.create(now, entropy, cluster=cluster, cluster_key=key)
    authority.issue_files(
        directory, app.name, host or socket.gethostname(), now, entropy, lifetime_s=lifetime_s
    )
    authority.save(file)
    _report_certificate(program, directory, ca=str(file))
    if not program.json:
        echo(f"{file} holds the CA's key. Back it up, and keep it secret.")
        echo(
            f"Next: `coterie run {target}` here, "
            f"and `coterie security ca issue {target} NAME` for each other host."
        )


@command("security ca issue")
def issue(
    program: Program,
    name: str,
    *,
    out: Path | None = None,
    lifetime_s: _Lifetime = _LIFETIME_S,
    ca: _Ca = None,
) -> None:
    """Write a key and a certificate for the host NAME, to be copied there. Repeat it to renew.

    Options:
        --out: The directory; by default NAME.tls.

    Examples:
        coterie security ca issue shop:app web-1
        coterie security ca issue shop:app laptop --for 30d --out certs
    """
    app, authority, directory = program.app, _authority(_file(program, ca)), out or Path(f"{name}.tls")

    async def write(_: Runtime) -> None:
        is_new = not directory.exists()
        authority.issue_files(directory, app.name, name, time.time(), SystemEntropy(), lifetime_s=lifetime_s)
        if is_new:  # By default, the key lies next to the program's source.
            (directory / ".gitignore").write_text("*\n")

    _audited(program, write)
    _report_certificate(program, directory)


@command("security ca deny")
def deny(program: Program, name: str, *, undo: bool = False, exact: bool = False, ca: _Ca = None) -> None:
    """Revoke the host or SPIFFE ID NAME: close its connections, and refuse new ones.

    Options:
        --undo: Accept the name again, with every certificate that it has.
        --exact: NAME is an identity of another PKI, or issuer:COMMON-NAME.

    Examples:
        coterie security ca deny shop:app web-3
        coterie security ca deny shop:app spiffe://example.org/web --undo
    """
    from ..security.pki.authority import check_name

    app, config, file = program.app, program.config, _file(program, ca)
    if not exact and "://" not in name:
        domain = _trust_domain(file, config.certificate_directory(app.name))
        name = node_identity(domain, app.name, check_name(name))

    async def record(runtime: Runtime) -> list[str]:
        members = runtime.block(MembershipBlock).members
        running = sorted({each.identity for each in members if each.identity})
        await revocation.deny(runtime.ports.store, app.name, name, undo=undo)
        return running

    running, warning = _audited(program, record), ""
    # A typo or a wrong engine must not look like a revocation.
    if not running:
        warning = f"no node with a certificate runs on {place_of(app, config)}; is it the right --engine?"
    elif not (undo or exact or name in running):
        warning = f"no running node has this identity; check the name. They have: {', '.join(running[:10])}"
    text = "is accepted again." if undo else "is denied. If it was stolen, change the engine's password too."
    program.report(f"{name} {text}", identity=name, denied=not undo, warning=warning)
    if warning and not program.json:
        echo(f"warning: {warning}", err=True)


@command("security ca roll")
def roll(program: Program, *, finish: bool = False, force: bool = False, ca: _Ca = None) -> None:
    """Replace the root while the nodes run: add a new one, issue all certificates again, then --finish.

    Options:
        --finish: Remove the old root, if no running node needs it.
        --force: With --finish: shut out the nodes that still need it.

    Examples:
        coterie security ca roll shop:app
        coterie security ca roll shop:app --finish
    """
    app, config, file = program.app, program.config, _file(program, ca)
    old = _authority(file)
    new = old.finish_roll() if finish else old.roll(time.time(), SystemEntropy())

    async def change(_: Runtime) -> None:
        if finish and not force and (behind := await _behind(app, config, old)):
            raise Conflict(
                f"these nodes do not answer, or still need the old root: {', '.join(behind)}",
                hint="give their hosts new files with `coterie security ca issue`",
            )
        new.save(file)

    _audited(program, change)
    names = [root.name for root in new.roots]
    then = (
        "until then, it trusts the old root"
        if finish
        else f"then run `coterie security ca roll {program.target} --finish`"
    )
    text = f"The CA has {' and '.join(names)}. Give each host new files with `coterie security ca issue`"
    program.report(f"{text}; {then}.", roots=names)


async def _behind(app: App, config: NodeConfig, authority: Authority) -> list[str]:
    """Return the members that are not known to use and trust the newest root."""
    with TemporaryDirectory() as directory:
        authority.issue_files(Path(directory), app.name, "ca", time.time(), SystemEntropy(), lifetime_s=7200)
        async with connected(app, replace(config, certificates=directory)) as connection:
            statuses = await connection.status(timeout_s=5.0)
    newest, behind = authority.roots[-1].name, []
    for status in statuses:
        tls = {} if status.facts is None else status.facts.blocks.get("tls", {})
        if tls.get("issued_by") != newest or newest not in tls["trusts"]:
            behind.append(status.member.name)
    return behind
