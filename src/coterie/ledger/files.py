"""Writes files that hold keys."""

import os
from pathlib import Path
from tempfile import mkstemp

from coterie._core.system.paths import make_folder


def write_private(path: Path, content: bytes) -> None:
    """Replace a file atomically and durably with one that only its owner can read."""
    make_folder(path.parent)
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
