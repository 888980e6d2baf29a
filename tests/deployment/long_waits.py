"""Asks the doctor about the one fault that a deployment test never heals."""

import json
from collections.abc import Awaitable, Callable
from typing import Any

from virtual import until

Command = Callable[..., Awaitable[str]]
"""Runs `coterie` for one app with these arguments, and returns its output."""


async def long_waits(coterie: Command, *options: str) -> list[dict[str, Any]]:
    """Return the findings of the check `long_wait`. The command fails if any finding is critical."""
    printed = await coterie("doctor", "--json", "--fail-on=critical", *options)
    print(printed)
    return [each for each in json.loads(printed)["findings"] if each["check"] == "long_wait"]


async def wait_for_finding(coterie: Command, cause: str, *options: str) -> dict[str, Any]:
    """Return the finding about work that waits for `cause`. The doctor reports it after a minute."""
    found: list[dict[str, Any]] = []

    async def is_reported() -> bool:
        found.extend(each for each in await long_waits(coterie, *options) if each["subjects"] == [cause])
        return bool(found)

    await until(is_reported, 300, every_s=2)
    [finding] = found
    return finding
