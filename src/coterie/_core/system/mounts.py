"""Finds the type of the file system that holds a path, from Linux's table of mounts."""

import os
import re
from pathlib import Path

MOUNTS = Path("/proc/self/mounts")
_ESCAPED = re.compile(rb"\\([0-7]{3})")


def file_system_of(path: Path) -> str | None:
    """Return the type, such as `ext4`, or None without that table. The path need not exist."""
    try:
        lines = MOUNTS.read_bytes().splitlines()
    except OSError:
        return None
    kinds = {}
    for line in lines:  # A later mount hides an earlier one at the same point.
        _device, point, kind, *_options = line.split(b" ")
        point = _ESCAPED.sub(lambda code: bytes([int(code[1], 8)]), point)
        kinds[Path(os.fsdecode(point))] = kind.decode()
    path = path.resolve()
    return next((kinds[each] for each in (path, *path.parents) if each in kinds), None)
