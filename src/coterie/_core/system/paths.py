"""Paths as people type them, and the folders in which Coterie keeps files."""

import os
from contextlib import suppress
from pathlib import Path

from ..errors import InvalidConfiguration

DATA_FOLDER = ".coterie"
"""The default of the setting `data`."""


def meant_path(text: str) -> str:
    """Return a path without surrounding spaces and with `~` expanded, which no shell does for a setting.

    Raises `InvalidConfiguration` if there is data at the literal path, which would be left behind.
    """
    meant = os.path.expanduser(text.strip())  # noqa: PTH111 - `Path` raises for an unknown user
    if meant != text and _holds_data(Path(text)):
        raise InvalidConfiguration(
            f"the path {text!r} means {meant!r}, but there is data in {str(Path(text).absolute())!r}. "
            "Nothing was changed",
            hint=f"stop the nodes, and move that data to {meant!r}",
        )
    return meant


def _holds_data(path: Path) -> bool:
    return path.is_file() or any(path.glob("*"))


def make_folder(path: Path) -> None:
    """Create a folder and any missing parents, accessible only to this user. `.coterie` hides from git."""
    missing = [folder for folder in path.parents if not folder.exists()]
    for folder in (*reversed(missing), path):
        folder.mkdir(mode=0o700, exist_ok=True)
    for folder in (path, *path.parents):
        if folder.name == DATA_FOLDER:
            # The file may exist, and only `path` itself has to be writable.
            with suppress(OSError), (folder / ".gitignore").open("x") as file:
                file.write("*\n")
