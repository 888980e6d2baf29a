"""Google's emulator of Spanner. It has no disk and no logins, and runs one transaction at a time."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from coterie._core.engines import find_engine, load_reference

from .binaries import Recipe
from .driver import Driver, Member, Site
from .errors import LabError

_DATABASE = "projects/lab/instances/lab/databases/coterie"


def _read_version(program: Path) -> str:
    """Return the emulator's version from the metadata of Google's SDK, since the program prints none."""
    try:
        noted = program.resolve().parents[2] / ".install" / "cloud-spanner-emulator.snapshot.json"
        return str(json.loads(noted.read_text())["components"][0]["version"]["version_string"])
    except OSError, ValueError, LookupError:
        return "unknown"


class Spanner(Driver):
    """Runs Spanner's emulator. Settings are its flags without dashes, such as `enable_fault_injection`."""

    name = "spanner"
    recipe: ClassVar[Recipe] = Recipe(
        program="emulator_main",
        globs=tuple(f"/usr/{lib}/google-cloud-sdk/bin/cloud_spanner_emulator" for lib in ("lib", "lib64")),
        by_hand="install Google's package google-cloud-cli-spanner-emulator "
        "(https://cloud.google.com/spanner/docs/emulator)",
        read_version=_read_version,
    )
    scheme = "spanner-emulator"
    votes = False
    emulates = True

    def __init__(self, site: Site) -> None:
        if site.options.user is not None or site.options.tls:
            raise LabError("Spanner's emulator has neither logins nor TLS")
        super().__init__(site)

    async def command(self, member: Member) -> list[str]:
        flags = {
            "host_port": self.site.network.listening(member.name, "client"),
            **self.site.options.settings,
        }
        return [str(self.binary.path), *(f"--{flag}={value}" for flag, value in flags.items())]

    async def check_ready(self, member: Member) -> None:
        # Loaded late, since `python -m lab install` needs the driver to install the client library.
        create_database = load_reference(
            find_engine(self.scheme), "lab.servers.spanner_admin:create_database"
        )
        await create_database(await self.site.network.admin(member.name, "client"), _DATABASE)

    async def find_leader(self, candidates: Sequence[Member]) -> Member:
        return self.site.members[0]

    def path(self, members: Sequence[Member]) -> str:
        return f"/{_DATABASE}"
