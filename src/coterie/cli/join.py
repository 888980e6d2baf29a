"""`coterie join`: gets this host its first certificate."""

from __future__ import annotations

import sys
from typing import Any

import click

from .ca import host_name, report_certificate, with_enrollment
from .options import Command, as_json, engine_options, epilog, load, target
from .output import echo, span

__all__ = ["command"]

_SKEW_S = 30.0


@click.command(
    "join",
    cls=Command,
    epilog=epilog(
        "coterie join shop:app cj1_... --engine postgres://db/shop",
        "coterie join shop:app - --name web-7 < token",
    ),
)
@target
@click.argument("token", envvar="COTERIE_JOIN_TOKEN")
@host_name
@engine_options
@as_json
def command(target: str, token: str, host: str, json_: bool, **options: Any) -> None:
    """Get a certificate for this host, with a TOKEN from `coterie ca token`.

    A node that holds the CA must be running on the same engine. To keep the token out of the process list,
    set COTERIE_JOIN_TOKEN, or give - to read it from standard input.
    """
    from ..security.pki.authority import JoinToken

    parsed = JoinToken.parse(sys.stdin.read() if token == "-" else token)  # noqa: S105 - not a password
    app, config, _ = load(target, options)
    directory = config.certificate_directory(app.name)
    ahead_s = with_enrollment(app, config, lambda here: here.join(parsed, host, directory))
    report_certificate(directory, json_, clock_ahead_s=round(ahead_s, 1))
    if abs(ahead_s) > _SKEW_S:
        way = "ahead of" if ahead_s > 0 else "behind"
        echo(f"warning: this host's clock is {span(abs(ahead_s))} {way} the issuer's", err=True)
