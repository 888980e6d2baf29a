"""Keeps a process away from the data of another region.

The first start writes its region into the Store and into the data directory, and later ones compare. The
entry in the Store is data like any other, so it goes along with exports and backups.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from ..errors import Conflict, InvalidConfiguration
from ..kernel import NodeConfig
from ..ports import Entropy
from ..ports.store import ABSENT, Check, Commit, Put, Store

__all__ = [
    "check_directory",
    "check_region",
    "check_settings",
    "check_store",
    "claim_directory",
    "claim_store",
    "region_key",
]


def region_key(app: str) -> str:
    """Return the key of the entry that names the region of an app's data."""
    return f"{app}/region"


def check_settings(config: NodeConfig) -> None:
    """Raise `InvalidConfiguration` unless `region` and `[regions]` fit each other, or neither is set."""
    for name, url in config.regions.items():
        if not re.fullmatch(r"[\w-]{1,64}", name) or not re.fullmatch(r"https?://[!-?A-~]+", str(url)):
            raise InvalidConfiguration(
                f"[regions] {name!r} must be a plain name with the URL of its gateway, without a password",
                hint='such as eu = "https://eu.shop.example"',
            )
    if config.regions and not config.region:
        raise InvalidConfiguration(
            "there is a table [regions], but no region is set",
            hint=f"set --region or COTERIE_REGION to one of {', '.join(config.regions)}",
        )
    if config.region and config.region not in config.regions:
        raise InvalidConfiguration(
            f"the region {config.region!r} is not in the table [regions] of coterie.toml",
            hint=f'it has {", ".join(config.regions) or "none"}; add {config.region} = "https://HOST"',
        )


def check_region(found: bytes, region: str, place: str) -> None:
    """Raise `InvalidConfiguration` unless the region that was `found` in a `place` is `region`."""
    if (theirs := found.decode(errors="replace").strip()) != region:
        ours = f"is in the region {region!r}" if region else "has no region"
        raise InvalidConfiguration(
            f"{place} has data of the region {theirs!r}, but this process {ours}",
            hint=f"if it does run in {theirs}, set --region {theirs}; otherwise name its own region's data",
        )


async def check_store(store: Store, app: str, region: str) -> bool:
    """Raise `InvalidConfiguration` if the Store belongs to another region. Return whether it has a region."""
    if (entry := await store.get(region_key(app))) is not None:
        check_region(entry.value, region, "the engine")
    return entry is not None


async def claim_store(store: Store, app: str, region: str, *, serves: bool) -> None:
    """Do as `check_store`, and give the Store to `region` if it has none. Of two at once, one is refused.

    Only a process that `serves` claims existing data: a mistyped command must not lock the nodes out.
    """
    key = region_key(app)
    while not await check_store(store, app, region) and region:
        has_data = not serves and (await store.scan(f"{app}/", limit=1)).entries
        if has_data and not await check_store(store, app, region):  # A node may have been faster.
            raise InvalidConfiguration(
                f"the engine has data of no region, but this process is in the region {region!r}",
                hint="start a node with that region first, or leave out the region and [regions]",
            )
        with suppress(Conflict):
            await store.commit(Commit((Put(key, region.encode()),), checks=(Check(key, ABSENT),)))


def check_directory(app: str, config: NodeConfig) -> None:
    """Raise `InvalidConfiguration` if the data directory belongs to another region."""
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # Its users report these.
        check_region(_file(app, config).read_bytes(), config.region, f"the directory {config.data}")


def claim_directory(app: str, config: NodeConfig, entropy: Entropy) -> None:
    """Give the data directory to the region of `config` if it has none, and do as `check_directory`."""
    if config.region and not (file := _file(app, config)).exists():
        draft = file.with_name(f".region-{entropy.identifier()}")
        try:
            file.parent.mkdir(0o700, parents=True, exist_ok=True)
            with draft.open("w", encoding="utf-8") as writing:
                print(config.region, file=writing, flush=True)
                os.fsync(writing.fileno())
            with suppress(FileExistsError):  # A link appears whole, and replaces nothing.
                file.hardlink_to(draft)
            draft.unlink()
        except OSError as error:
            raise InvalidConfiguration(f"{file} cannot be written: {error}", hint="see --data") from error
    check_directory(app, config)


def _file(app: str, config: NodeConfig) -> Path:
    return Path(config.data, f"{app}.region")
