"""How a test says that this machine lacks something that it needs.

`gate.py` makes that a failure in the tiers that CI runs, and lists it at the end of any other run.
"""

import os
import shutil
import sys
from pathlib import Path
from typing import NoReturn

import pytest
from lab.servers.namespaces import find_obstacle

NOT_TESTED = "NOT TESTED"

PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
"""Where programs are looked for. `scripts/install.sh` puts most of them into the virtual environment."""


def not_tested(reason: str) -> NoReturn:
    """End the calling test, which cannot run here. `reason` says what is missing and how to get it."""
    pytest.skip(f"{NOT_TESTED}: {reason}")


def program(name: str) -> str:
    """Return the path of a program, or end the calling test if it is not installed."""
    return shutil.which(name, path=PATH) or not_tested(f"{name} is not installed; see scripts/install.sh")


def require_network_namespaces() -> None:
    """End the calling test unless it can create network namespaces."""
    if obstacle := find_obstacle():
        not_tested(f"no network namespaces: {obstacle}")
