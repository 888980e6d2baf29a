"""`coterie ca`: a small certificate authority for the nodes of an app.

The commands import `security.pki` when they run, so that `--help` works without the extra `security`.
"""

from __future__ import annotations

import re
import shlex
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
from ..kernel.membership import MembershipBlock
from ..node import App, NodeConfig
from ..ports.system import SystemEntropy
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
from .output import echo, moment, print_json, print_table

if TYPE_CHECKING:
    from ..security.pki.authority import Authority
    from ..security.pki.enrollment import Enrollment

__all__ = ["command", "host_name", "report_certificate", "with_enrollment"]

T = TypeVar("T")

host_name: Callable[[F], F] = click.option(
    "--name",
    "host",
    metavar="NAME",
    default=socket.gethostname,
    help="The name in this host's certificate; by default its host name.",
)


@click.group("ca", cls=Group)
def command() -> None:
    """Run a certificate authority that gives each host a name of its own.

    Begin with `coterie ca init TARGET`. Nodes then renew their certificates by themselves.
    """


def _subcommand(*examples: str) -> Callable[[Callable[..., None]], click.Command]:
    ca = click.option("--ca", metavar="FILE", help="The CA's file; by default .coterie/<app>.ca.")
    register = command.command(cls=Command, epilog=epilog(*examples))
    return lambda function: register(target(ca(engine_options(as_json(function)))))


def _lifetime(default: str, what: str) -> Callable[[F], F]:
    return click.option(
        "--for",
        "lifetime_s",
        metavar="TIME",
        default=default,
        show_default=True,
        callback=partial(seconds, most="3650d"),
        help=what,
    )


def _authority(app: App, config: NodeConfig) -> Authority:
    from ..security.pki.authority import Authority

    return Authority.load(config.ca_file(app.name))


def _trust_domain(app: App, config: NodeConfig) -> str:
    """Return the CA's trust domain. Any host knows it, so revoking does not depend on reaching an issuer."""
    from ..security.pki.certificates import ROOT_PREFIX, parse_pem

    with suppress(OSError, ValueError):
        own = parse_pem((config.certificate_directory(app.name) / CHAIN_FILE).read_bytes())
        if own.issuer.startswith(ROOT_PREFIX) and not config.ca_file(app.name).exists():
            return own.identity.split("/")[2]
    return _authority(app, config).cluster


def with_enrollment(app: App, config: NodeConfig, body: Callable[[Enrollment], Awaitable[T]]) -> T:
    """Run `body` on the CA's entries in the Store. That needs no certificate, because it calls no node."""
    from ..security.pki.enrollment import Enrollment

    always_audit()
    without_tls = replace(config, tls="mesh", certificates="", ca="", tls_members="", tls_peers="")
    return with_runtime(app, without_tls, lambda runtime: body(Enrollment(runtime)))


def _report(json_: bool, text: str, **facts: object) -> None:
    if json_:
        print_json(facts)
    else:
        echo(text)


def report_certificate(directory: Path, json_: bool, **facts: object) -> None:
    """Say which certificate is in `directory`."""
    from ..security.pki.certificates import parse_pem

    made = parse_pem((directory / CHAIN_FILE).read_bytes())
    text = f"{directory} has the certificate of {made.identity}, valid until {utc(made.not_after)}."
    _report(json_, text, identity=made.identity, expires=made.not_after, directory=str(directory), **facts)


@_subcommand("coterie ca init shop:app", "coterie ca init shop:app --cluster prod.example.org --for 8h")
@host_name
@click.option("--cluster", metavar="NAME", default=DEFAULT_CLUSTER, help="The SPIFFE trust domain.")
@_lifetime("24h", "How long the certificates of nodes last.")
@click.option("--from-key", is_flag=True, help="Begin with the cluster key's root, to move without a stop.")
def init(
    target: str, host: str, cluster: str, lifetime_s: float, from_key: bool, json_: bool, **options: Any
) -> None:
    """Make the CA, and a certificate for this host."""
    from ..security.pki.authority import Authority

    app, config, _ = load(target, options)
    file, directory = config.ca_file(app.name), config.certificate_directory(app.name)
    for path in (file, directory / CHAIN_FILE):
        if path.exists():
            raise AlreadyExists(f"{path} exists already", hint="`coterie ca roll` replaces the root of a CA")
    if from_key and (not config.cluster_key or cluster != DEFAULT_CLUSTER):
        raise InvalidArgument("--from-key needs COTERIE_CLUSTER_KEY, and cannot be combined with --cluster")
    now, entropy, key = time.time(), SystemEntropy(), config.cluster_key if from_key else ""
    authority = Authority.create(now, entropy, cluster=cluster, lifetime_s=lifetime_s, cluster_key=key)
    authority.issue_files(directory, app.name, host, now, entropy)
    authority.save(file)
    report_certificate(directory, json_, ca=str(file))
    if not json_:
        echo(f"{file} holds the CA's key. Back it up, and keep it secret.")
        echo(f"Next: `coterie run {target}` here, and `coterie ca token {target}` to add hosts.")


@_subcommand("coterie ca issue shop:app web-1", "coterie ca issue shop:app laptop --for 30d --out certs")
@click.argument("name")
@click.option("--out", type=click.Path(path_type=Path), help="The directory; by default NAME.tls.")
@_lifetime("24h", "How long the certificate lasts.")
def issue(target: str, name: str, out: Path | None, lifetime_s: float, json_: bool, **options: Any) -> None:
    """Write a key and a certificate for the host NAME, to be copied there."""
    app, config, _ = load(target, options)
    authority, directory = _authority(app, config), out or Path(f"{name}.tls")

    async def write(_: Enrollment) -> None:  # By now, the audit log has the command.
        authority.issue_files(directory, app.name, name, time.time(), SystemEntropy(), lifetime_s=lifetime_s)

    with_enrollment(app, config, write)
    report_certificate(directory, json_)


@_subcommand("coterie ca token shop:app", "coterie ca token shop:app --names 'web-*' --uses 10 --for 15m")
@click.option(
    "--names", metavar="PATTERN", default="*", help="The names that hosts may take; by default any."
)
@click.option(
    "--uses", type=click.IntRange(1, 10_000), default=1, help="How many hosts may join; by default one."
)
@_lifetime("1h", "How long the token lasts.")
def token(target: str, names: str, uses: int, lifetime_s: float, json_: bool, **options: Any) -> None:
    """Print the command with which other hosts join."""
    app, config, _ = load(target, options)
    made = _authority(app, config).token(app.name, names, uses, time.time() + lifetime_s, SystemEntropy())
    always_audit(id=made.claims.id, names=names, uses=uses)
    with_enrollment(app, config, lambda here: here.register(made.claims))
    line = f"coterie join {shlex.quote(target)} {made.reveal()}"
    _report(json_, line, id=made.claims.id, token=made.reveal(), expires=made.claims.not_after)


@_subcommand("coterie ca tokens shop:app")
def tokens(target: str, json_: bool, **options: Any) -> None:
    """List the join tokens that have not expired. Times are UTC."""
    app, config, _ = load(target, options)
    records = with_enrollment(app, config, lambda here: here.tokens())
    valid = [(each.claims, len(each.hosts)) for each in records if each.claims.not_after >= time.time()]
    if json_:
        print_json(
            [
                {"id": c.id, "names": c.names, "used": n, "uses": c.uses, "expires": c.not_after}
                for c, n in valid
            ]
        )
    else:
        rows = [(c.id, c.names, f"{n} of {c.uses}", moment(c.not_after)) for c, n in valid]
        print_table(("id", "names", "used", "expires"), rows)


@_subcommand("coterie ca revoke shop:app 9f86d081884c7d65")
@click.argument("given", metavar="ID|TOKEN")
def revoke(target: str, given: str, json_: bool, **options: Any) -> None:
    """Revoke a join token. To revoke a host, use `coterie ca deny`."""
    from ..security.pki.authority import JoinToken

    app, config, _ = load(target, options)
    id_ = JoinToken.parse(given).claims.id if given.startswith("cj1_") else given
    if not re.fullmatch(r"[0-9a-f]{16}", id_):
        raise InvalidArgument(
            "that is neither a join token nor its id", hint="`coterie ca deny` revokes a host"
        )
    always_audit(id=id_)
    with_enrollment(app, config, lambda here: here.revoke(id_))
    joined = f"coterie audit {shlex.quote(target)} --who token:{id_}"
    _report(json_, f"Revoked. Hosts that have joined keep their certificates: see `{joined}`.", id=id_)


@_subcommand("coterie ca deny shop:app web-3", "coterie ca deny shop:app spiffe://example.org/web --undo")
@click.argument("name")
@click.option("--undo", is_flag=True, help="Accept the name again, with every certificate that it has.")
@click.option("--exact", is_flag=True, help="NAME is an identity of another PKI, or issuer:COMMON-NAME.")
def deny(target: str, name: str, undo: bool, exact: bool, json_: bool, **options: Any) -> None:
    """Revoke the host or SPIFFE ID NAME: close its connections, and refuse new ones and renewals."""
    from ..security.pki.authority import check_name

    app, config, _ = load(target, options)
    if not exact and "://" not in name:
        name = node_identity(_trust_domain(app, config), app.name, check_name(name))

    async def record(here: Enrollment) -> list[str]:
        members = here.runtime.block(MembershipBlock).members
        running = sorted({each.identity for each in members if each.identity})
        await here.deny(name, undo=undo)
        return running

    running, warning = with_enrollment(app, config, record), ""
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
    """Replace the root while the nodes run: add a new one, then remove the old one with --finish."""
    app, config, _ = load(target, options)
    old, file = _authority(app, config), config.ca_file(app.name)
    new = old.finish_roll(time.time()) if finish else old.roll(time.time(), SystemEntropy())

    async def change(here: Enrollment) -> None:
        if not await here.publish(old):
            raise Conflict(f"{file} is outdated", hint="use the host on which the root was last rolled")
        if finish and not force and (behind := await _behind(app, config, old)):
            raise Conflict(
                f"these nodes do not answer, or still need the old root: {', '.join(behind)}",
                hint="wait until they have renewed; `coterie status` shows what keeps them",
            )
        new.save(file)
        await here.publish(new)

    with_enrollment(app, config, change)
    names = [root.name for root in new.roots]
    then = "" if finish else f" Then run `coterie ca roll {target} --finish`."
    _report(
        json_,
        f"Nodes now move to {' and '.join(names)}. Copy {file} to any other issuers.{then}",
        roots=names,
    )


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
