"""Chooses the folder whose `coterie.toml` and `.coterie` a process uses.

A cron job or a service starts in some other folder than the nodes do. If it created an engine there, no node
would ever see its tasks. So the program's folder has the engine, or a link to it.
"""

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import ModuleType

from ..kernel.declarations import Declarations
from ..kernel.settings.config import CONFIG_FILE, OPTIONS, NodeConfig
from ..system.imports import is_own_module, names_of
from ..system.paths import DATA_FOLDER, make_folder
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


def link_from_program(app: Declarations, config: NodeConfig) -> None:
    """If the engine is the default file of the current folder, put a link to it into the program's folder.

    Processes that start in other folders then find it. Call this just before the engine is opened.
    """
    if (
        config.engine
        or config.store
        or config.data != DATA_FOLDER
        or OPTIONS["data"].environment in os.environ
    ):
        return
    database = database_in(Path(), app.name)
    _remove_dead_link(database)
    roots = list(_import_roots(app))
    if not roots or Path.cwd() in roots:
        return
    folder = roots[0].parent if roots[0].name == "src" else roots[0]
    link = database_in(folder, app.name)
    with suppress(OSError):  # The link exists, or the folder is read-only.
        if folder.stat().st_mode & stat.S_IWUSR:  # Nothing else would stop root.
            _remove_dead_link(link)
            make_folder(database.parent)
            make_folder(link.parent)
            if not database.exists():
                database.touch(0o600)  # Until it exists, another process would take the link for dead.
            # A copy of the project must not lead back to the original's engine.
            is_inside = database.is_relative_to(folder)
            link.symlink_to(database.relative_to(link.parent, walk_up=True) if is_inside else database)


def _remove_dead_link(path: Path) -> None:
    """Remove a link to a file that is gone, as with a temporary folder."""
    if path.is_symlink() and not path.exists():
        path.unlink(missing_ok=True)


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
