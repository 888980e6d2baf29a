"""`coterie security rekey`: finish the rotation of an encryption key."""

from __future__ import annotations

from functools import partial

from ..errors import Conflict, InvalidConfiguration
from ..security.rekey import keys_of, rekey
from .generator import Program, command
from .output import echo, pick, print_json, print_rows

__all__ = ["rekey_values"]


@command("security rekey")
def rekey_values(program: Program, *, dry_run: bool = False) -> None:
    """Re-encrypt maps and schedules with their current keys, and show what still needs an old key.

    Run it once every node has the new key in first place. The nodes may keep running. It exits with 1 while
    any value is not under its current key: do not remove the old key before it exits with 0.

    Options:
        --dry-run: Only count the values; rewrite none.

    Examples:
        coterie security rekey clinic:app
        coterie security rekey clinic:app --dry-run --json
    """
    if not keys_of(program.app):
        raise InvalidConfiguration(
            f"the app {program.app.name!r} encrypts nothing", hint="see docs/secrets.md"
        )

    findings = program.run(partial(rekey, dry_run=dry_run), empty=lambda found: not found)
    left = sum(each.values for each in findings if each.state != "rewritten")
    if program.json:
        print_json(findings)
        raise SystemExit(1 if left else 0)
    print_rows({"place": each.place, "old_key": each.key, **pick(each, "state values")} for each in findings)
    if left:
        raise Conflict(
            f"values that are not under their current key: {left}",
            hint="keep the old keys, or accept_plaintext for `none`, until retention has deleted them",
        )
    echo("No stored value needs an old key. Older backups still do.")
