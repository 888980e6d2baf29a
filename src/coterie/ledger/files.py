"""Writes files that hold keys."""

import os
from contextlib import suppress
from pathlib import Path
from tempfile import mkstemp


def write_private(path: Path, content: bytes) -> None:
    """Replace a file atomically and durably with one that only its owner can read."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    for folder in path.parents[:2]:  # By default, keys lie next to the program's source.
        if folder.name == ".coterie" and not (folder / ".gitignore").exists():
            with suppress(OSError):  # Only the file's own directory has to be writable.
                (folder / ".gitignore").write_text("*\n")
    descriptor, name = mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        Path(name).replace(path)
    finally:
        Path(name).unlink(missing_ok=True)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)  # Otherwise a power cut can lose the file.
    finally:
        os.close(directory)
