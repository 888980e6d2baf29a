"""`coterie rekey`: finish the rotation of an encryption key."""

from __future__ import annotations

from typing import Any

import click
import msgspec

from ..errors import Conflict, InvalidConfiguration
from ..security.rekey import Finding, keys_of, rekey
from .options import (
    Command,
    as_json,
    connected,
    engine_options,
    epilog,
    load,
    note_if_empty,
    run_async,
    target,
)
from .output import echo, print_json, print_table

__all__ = ["command"]


@click.command(
    "rekey",
    cls=Command,
    epilog=epilog("coterie rekey clinic:app", "coterie rekey clinic:app --dry-run --json"),
)
@target
@click.option("--dry-run", is_flag=True, help="Only count the values; rewrite none.")
@engine_options
@as_json
def command(target: str, dry_run: bool, json_: bool, **options: Any) -> None:
    """Re-encrypt the maps of TARGET with their current keys, and show what still needs an old key.

    Run it once every node has the new key in first place. The nodes may keep running. It exits with 1 while
    any value is not under its current key: do not remove the old key before it exits with 0.
    """
    app, config, _ = load(target, options)
    if not keys_of(app):
        raise InvalidConfiguration(f"the app {app.name!r} encrypts nothing", hint="see docs/secrets.md")

    async def run() -> list[Finding]:
        async with connected(app, config) as connection:
            await note_if_empty(connection.runtime.ports.store, app, config)
            return await rekey(connection.runtime, dry_run=dry_run)

    findings = run_async(run())
    left = sum(each.values for each in findings if each.state != "rewritten")
    if json_:
        print_json(msgspec.to_builtins(findings))
        raise SystemExit(1 if left else 0)
    if findings:
        rows = [(each.place, each.key, each.state, str(each.values)) for each in findings]
        print_table(("place", "old key", "state", "values"), rows)
    if left:
        raise Conflict(
            f"values that are not under their current key: {left}",
            hint="keep the old keys, or accept_plaintext for `none`, until retention has deleted them",
        )
    echo("No stored value needs an old key. Older backups still do.")
