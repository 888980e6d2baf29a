"""`coterie ca`: a small certificate authority for the nodes of an app.

The commands import `security.pki` when they run, so that `--help` works without the extra `security`.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, TypeVar

import click

from ..errors import AlreadyExists, Conflict, InvalidArgument
from ..kernel import Runtime
from ..kernel.membership import MembershipBlock
from ..node import App, NodeConfig
from ..ports.system import SystemEntropy
from ..security.pki import revocation
from ..security.pki.credentials import CHAIN_FILE, DEFAULT_CLUSTER, node_identity, utc
from .options import (
    Command,
    F,
    Group,
    always_audit,
    as_json,
    connected,
    engine_options,
    epilog,
    load,
    place_of,
    seconds,
    target,
    with_runtime,
)
from .output import echo, print_json

if TYPE_CHECKING:
    from ..security.pki.authority import Authority

__all__ = ["command"]

T = TypeVar("T")


@click.group("ca", cls=Group)
def command() -> None:
    """Run a certificate authority that gives each host a name of its own.

    Begin with `coterie ca init TARGET`. Then `coterie ca issue` writes the files for each host.
    """


def _subcommand(*examples: str) -> Callable[[Callable[..., None]], click.Command]:
    ca = click.option(
        "--ca",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="The CA's file; by default .coterie/<app>.ca.",
    )
    register = command.command(cls=Command, epilog=epilog(*examples))
    return lambda function: register(target(ca(engine_options(as_json(function)))))


def _lifetime(what: str) -> Callable[[F], F]:
    return click.option(
        "--for",
        "lifetime_s",
        metavar="TIME",
        default="90d",
        show_default=True,
        callback=partial(seconds, most="3650d"),
        help=what,
    )


def _load(target: str, options: dict[str, Any]) -> tuple[App, NodeConfig, Path]:
    """Return the app, its configuration, and where the CA's file is or would be."""
    file = options.pop("ca")
    app, config, _ = load(target, options)
    return app, config, file or Path(config.data, f"{app.name}.ca")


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


def _audited(app: App, config: NodeConfig, body: Callable[[Runtime], Awaitable[T]]) -> T:
    """Record the command in the audit log, then run `body`. It calls no node, so it needs no certificate."""
    always_audit()
    without_tls = replace(config, tls="mesh", certificates="", tls_members="", tls_peers="")
    return with_runtime(app, without_tls, body)


def _report(json_: bool, text: str, **facts: object) -> None:
    if json_:
        print_json(facts)
    else:
        echo(text)


def _report_certificate(directory: Path, json_: bool, **facts: object) -> None:
    """Say which certificate is in `directory`."""
    from ..security.pki.certificates import parse_pem

    made = parse_pem((directory / CHAIN_FILE).read_bytes())
    text = f"{directory} has the certificate of {made.identity}, valid until {utc(made.not_after)}."
    _report(json_, text, identity=made.identity, expires=made.not_after, directory=str(directory), **facts)


@_subcommand("coterie ca init shop:app", "coterie ca init shop:app --cluster prod.example.org --for 8h")
@click.option(
    "--name",
    "host",
    metavar="NAME",
    default=socket.gethostname,
    help="The name in this host's certificate; by default its host name.",
)
@click.option("--cluster", metavar="NAME", default=DEFAULT_CLUSTER, help="The SPIFFE trust domain.")
@_lifetime("How long the certificate of this host lasts.")
@click.option("--from-key", is_flag=True, help="Begin with the cluster key's root, to move without a stop.")
def init(
    target: str, host: str, cluster: str, lifetime_s: float, from_key: bool, json_: bool, **options: Any
) -> None:
    """Make the CA, and a certificate for this host."""
    from ..security.pki.authority import Authority

    app, config, file = _load(target, options)
    directory = config.certificate_directory(app.name)
    for path in (file, directory / CHAIN_FILE):
        if path.exists():
            raise AlreadyExists(f"{path} exists already", hint="`coterie ca roll` replaces the root of a CA")
    if from_key and (not config.cluster_key or cluster != DEFAULT_CLUSTER):
        raise InvalidArgument("--from-key needs COTERIE_CLUSTER_KEY, and cannot be combined with --cluster")
    now, entropy, key = time.time(), SystemEntropy(), config.cluster_key if from_key else ""
    authority = Authority.create(now, entropy, cluster=cluster, cluster_key=key)
    authority.issue_files(directory, app.name, host, now, entropy, lifetime_s=lifetime_s)
    authority.save(file)
    _report_certificate(directory, json_, ca=str(file))
    if not json_:
        echo(f"{file} holds the CA's key. Back it up, and keep it secret.")
        echo(f"Next: `coterie run {target}` here, and `coterie ca issue {target} NAME` for each other host.")


@_subcommand("coterie ca issue shop:app web-1", "coterie ca issue shop:app laptop --for 30d --out certs")
@click.argument("name")
@click.option("--out", type=click.Path(path_type=Path), help="The directory; by default NAME.tls.")
@_lifetime("How long the certificate lasts.")
def issue(target: str, name: str, out: Path | None, lifetime_s: float, json_: bool, **options: Any) -> None:
    """Write a key and a certificate for the host NAME, to be copied there. Repeat it to renew."""
    app, config, file = _load(target, options)
    authority, directory = _authority(file), out or Path(f"{name}.tls")

    async def write(_: Runtime) -> None:
        authority.issue_files(directory, app.name, name, time.time(), SystemEntropy(), lifetime_s=lifetime_s)

    _audited(app, config, write)
    _report_certificate(directory, json_)


@_subcommand("coterie ca deny shop:app web-3", "coterie ca deny shop:app spiffe://example.org/web --undo")
@click.argument("name")
@click.option("--undo", is_flag=True, help="Accept the name again, with every certificate that it has.")
@click.option("--exact", is_flag=True, help="NAME is an identity of another PKI, or issuer:COMMON-NAME.")
def deny(target: str, name: str, undo: bool, exact: bool, json_: bool, **options: Any) -> None:
    """Revoke the host or SPIFFE ID NAME: close its connections, and refuse new ones."""
    from ..security.pki.authority import check_name

    app, config, file = _load(target, options)
    if not exact and "://" not in name:
        domain = _trust_domain(file, config.certificate_directory(app.name))
        name = node_identity(domain, app.name, check_name(name))

    async def record(runtime: Runtime) -> list[str]:
        members = runtime.block(MembershipBlock).members
        running = sorted({each.identity for each in members if each.identity})
        await revocation.deny(runtime.ports.store, app.name, name, undo=undo)
        return running

    running, warning = _audited(app, config, record), ""
    # A typo or a wrong engine must not look like a revocation.
    if not running:
        warning = f"no node with a certificate runs on {place_of(app, config)}; is it the right --engine?"
    elif not (undo or exact or name in running):
        warning = f"no running node has this identity; check the name. They have: {', '.join(running[:10])}"
    text = "is accepted again." if undo else "is denied. If it was stolen, change the engine's password too."
    _report(json_, f"{name} {text}", identity=name, denied=not undo, warning=warning)
    if warning and not json_:
        echo(f"warning: {warning}", err=True)


@_subcommand("coterie ca roll shop:app", "coterie ca roll shop:app --finish")
@click.option("--finish", is_flag=True, help="Remove the old root, if no running node needs it.")
@click.option("--force", is_flag=True, help="With --finish: shut out the nodes that still need it.")
def roll(target: str, finish: bool, force: bool, json_: bool, **options: Any) -> None:
    """Replace the root while the nodes run: add a new one, issue all certificates again, then --finish."""
    app, config, file = _load(target, options)
    old = _authority(file)
    new = old.finish_roll() if finish else old.roll(time.time(), SystemEntropy())

    async def change(_: Runtime) -> None:
        if finish and not force and (behind := await _behind(app, config, old)):
            raise Conflict(
                f"these nodes do not answer, or still need the old root: {', '.join(behind)}",
                hint="give their hosts new files with `coterie ca issue`",
            )
        new.save(file)

    _audited(app, config, change)
    names = [root.name for root in new.roots]
    then = "until then, it trusts the old root" if finish else f"then run `coterie ca roll {target} --finish`"
    text = f"The CA has {' and '.join(names)}. Give each host new files with `coterie ca issue`; {then}."
    _report(json_, text, roots=names)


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
