"""Installs all patches of the standard library for the length of a simulation."""

import time
from collections.abc import Generator
from contextlib import closing, contextmanager

from . import (
    c_clients,
    deadlocks,
    patched_files,
    patched_locks,
    patched_select,
    patched_sets,
    patched_signals,
    patched_system,
    patched_threads,
    patched_time,
    sqlite_files,
)
from .patches import Patches
from .seal import checking_sandbox, seal


@contextmanager
def installed() -> Generator[None]:
    """Patch the standard library for the duration of the `with` block. Nested uses do nothing."""
    if hasattr(time.sleep, "__wrapped__"):
        yield
        return
    patches = Patches()
    try:
        for module in (patched_time, patched_system, patched_files, patched_signals, patched_threads):
            module.patch(patches)
        patched_locks.patch(patches)
        deadlocks.patch(patches)
        patched_select.patch(patches)
        c_clients.patch(patches)
        sqlite_files.patch(patches)
        patched_sets.patch(patches)
        patches.replace_imported()
        yield
    finally:
        patches.close()


@contextmanager
def importing() -> Generator[None]:
    """Sandbox this process permanently, for importing a program. Raises `Refused` if the import connects."""
    seal()
    with closing(Patches()) as patches, checking_sandbox():
        c_clients.patch(patches, always=True)
        sqlite_files.patch(patches, always=True)
        patches.replace_imported()
        yield
