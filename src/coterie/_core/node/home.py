"""Chooses the folder whose `coterie.toml` and `.coterie` a process uses.

A cron job or a service starts in some other folder than the nodes do. If it created an engine there, no node
would ever see its tasks.
"""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from ..kernel.declarations import Declarations
from ..kernel.settings.config import CONFIG_FILE
from ..system.imports import is_own_module, names_of
from ..system.paths import DATA_FOLDER
from ..tasks.workflow import declared_workflows


def database_in(folder: Path, app: str) -> Path:
    """Return the file that is an app's default engine in this folder."""
    return (folder / DATA_FOLDER / f"{app}.db").absolute()


def home_of_program(app: Declarations) -> Path | None:
    """Return another folder than the current one that holds the program and its settings or its data."""
    here = Path.cwd()
    for folder in _import_roots(app):
        if folder != here and ((folder / CONFIG_FILE).is_file() or database_in(folder, app.name).is_file()):
            return folder
    return None


def folder_for_new_data(app: Declarations) -> Path | None:
    """Return the folder of a program that has no data yet, or None if the current folder should get the data.

    It should if somebody has prepared a `.coterie` there, such as a container's volume.
    """
    if Path(DATA_FOLDER).is_dir() and not any(Path(DATA_FOLDER).glob("*.db")):
        return None
    roots = list(_import_roots(app))
    if not roots or Path.cwd() in roots:
        return None
    folder = roots[0].parent if roots[0].name == "src" else roots[0]
    return folder if os.access(folder, os.W_OK) else None


def _import_roots(app: Declarations) -> Iterator[Path]:
    """Yield the folders from which the app's tasks, the app itself and the running script were imported."""
    of_tasks = (each.function.__module__ for each in declared_workflows(app).values())
    holders = (name for name, _ in names_of(app, is_own_module))
    for name in dict.fromkeys((*of_tasks, *holders, "__main__")):
        if is_own_module(name):
            root = _root_of(sys.modules[name])
            yield root
            if root.name == "src":
                yield root.parent


def _root_of(module: ModuleType) -> Path:
    file = Path(str(module.__file__)).resolve()
    package = module.__spec__.parent if module.__spec__ else ""
    depth = len(package.split(".")) if package else 0
    return file.parents[min(depth, len(file.parents) - 1)]
