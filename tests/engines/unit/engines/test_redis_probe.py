"""A missing right is found when the engine opens, and not when a script first needs it."""

import re

from coterie.engines.redis import scripts


def commands(script: scripts.Script) -> set[str]:
    """Return the commands that a script needs. It works without those that it gives to `pcall`."""
    return set(re.findall(r"\bcall\('([A-Z]+)'", script.text))


def test_the_probe_runs_every_command_of_the_other_scripts() -> None:
    others = [each for each in vars(scripts).values() if isinstance(each, scripts.Script)]
    assert len(others) > 5
    assert set().union(*map(commands, others)) == commands(scripts.PROBE)
