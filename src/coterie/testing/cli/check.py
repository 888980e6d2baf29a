"""The `coterie check` command, which reviews an app's design or its compatibility with an old version."""

import contextlib
import io
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Generator
from pathlib import Path
from types import FunctionType, ModuleType
from typing import NoReturn

import msgspec

from coterie._core.concurrency.loops import run_async
from coterie._core.node import App
from coterie._core.system.imports import is_installed, names_of
from coterie._core.tasks.workflow import declared_workflows
from coterie._ops.cli import generator
from coterie._ops.cli.generator import Terminal
from coterie._ops.cli.options import as_json, engine_options, load
from coterie._ops.cli.output import echo, print_json, print_table
from coterie._ops.cli.sources import folder_of
from coterie.errors import InvalidArgument

lazy from ..review import review
lazy from ..review.compatibility import Compatibility, DeclarationChange, compare
lazy from .check_report import print_review

__all__ = ["command", "old_program"]

_REVISION = "git:"
_DJANGO = "coterie.django."
"""The prefix of targets that stand for a Django project.

These modules are not in the project's repository.
"""


@generator.command("check", (engine_options, as_json))
def command(terminal: Terminal, target: str, *, against: str | None = None, **settings: object) -> None:
    """Review the design of TARGET before it runs, or compare it with an old version.

    The review reads the application's declarations, source code and settings, and asks the engine for its
    guarantees. It answers the design questions that it can decide, and looks for classic mistakes. It exits
    with 1 if it finds a mistake. To silence a finding, end its line with a comment that gives the reason:
    # coterie: ignore[RULE] REASON

    With --against, the command instead shows what has changed, and whether both versions can run at the same
    time, as they do in a rolling upgrade. It exits with 1 if a change is breaking or must be deployed in two
    steps.

    Options:
        --against OLD: The currently deployed version: another TARGET, or git:REVISION for TARGET in that
            revision.

    Examples:
        coterie check shop.py
        coterie check shop.py --engine postgresql://shop@db/shop --json
        coterie check shop.py --against git:HEAD~1
        coterie check shop.py --against old/shop.py
    """
    if against is not None:
        _compare(terminal, target, against)
    app, config, _ = load(target, settings)
    _check_types(app)
    found = run_async(review(app, config))
    print_review(found, as_json=terminal.json)
    sys.exit(1 if found.findings else 0)


def _check_types(app: App) -> None:
    """Report the undefined types that would keep a node from starting."""
    for definition in declared_workflows(app).values():
        definition.check_types()


def _compare(terminal: Terminal, target: str, against: str) -> NoReturn:
    if target.startswith(_DJANGO) and against.startswith(_REVISION):
        after, _, _ = load(target, {})
        before = _load_old_project(target, against)
    else:
        before, old_variables = _load_old(target, against)
        after, _, _ = load(target, {})
        _check_distinct(against, old_variables & _variables_of(after))
    _check_types(after)
    changes = compare(before, after)
    if terminal.json:
        print_json(
            {"compatible": _all_compatible(changes), "changes": [msgspec.structs.asdict(c) for c in changes]}
        )
    elif changes:
        print_table(("verdict", "what", "reason"), [(c.verdict.value, c.what, c.reason) for c in changes])
    else:
        echo("no change affects other nodes")
    sys.exit(0 if _all_compatible(changes) else 1)


def _variables_of(app: App) -> set[tuple[Path, str]]:
    """Return the file and the name of each global variable that holds `app`."""
    files = ((vars(sys.modules[module]).get("__file__"), name) for module, name in names_of(app, bool))
    return {(Path(file).resolve(), name) for file, name in files if file}


def _check_distinct(against: str, shared: set[tuple[Path, str]]) -> None:
    """Raise `InvalidArgument` if both versions have their app from the same variable of the same file."""
    if shared:
        raise InvalidArgument(
            f"{against} must have its own copy of the app, but both versions load it from {min(shared)[0]}",
            hint="use --against git:REVISION, or name a file in a complete copy of the old version",
        )


def _all_compatible(changes: list[DeclarationChange]) -> bool:
    return all(change.verdict is Compatibility.COMPATIBLE for change in changes)


@contextlib.contextmanager
def _old_version(target: str, against: str) -> Generator[str]:
    """Yield the TARGET of an old version, whose files exist for the duration of the `with` block."""
    if not against.startswith(_REVISION):
        yield against
        return
    with _old_revision(target, against) as (old_target, _, _):
        yield old_target


@contextlib.contextmanager
def _old_revision(target: str, against: str) -> Generator[tuple[str, Path, Path]]:
    """Yield the TARGET in a temporary copy of an old revision, the root of the repository, and the copy."""
    where, colon, attribute = target.partition(":")
    path = Path(where if where.endswith(".py") else f"{where.replace('.', '/')}.py").resolve()
    with _checked_out(path.parent, against) as (root, old):
        yield f"{old / path.relative_to(root)}{colon}{attribute}", root, old


@contextlib.contextmanager
def _checked_out(within: Path, against: str) -> Generator[tuple[Path, Path]]:
    """Yield the root of the repository that contains `within`, and a temporary copy of an old revision."""
    revision = against.removeprefix(_REVISION)
    folder = _git(within, "rev-parse", "--show-toplevel").decode().strip()
    with tempfile.TemporaryDirectory(prefix="coterie-") as old:
        archive = _git(Path(folder), "archive", "--format=tar", revision)
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            files.extractall(old, filter="data")
        yield Path(folder).resolve(), Path(old)


@contextlib.contextmanager
def old_program(target: str, module: str, against: str) -> Generator[tuple[str, ...]]:
    """Yield the `sys.path` entries with which the old version of `module` is imported by the same name."""
    with _old_version(target, against) as old, tempfile.TemporaryDirectory(prefix="coterie-") as first:
        path = Path(old.partition(":")[0]).resolve()
        if not path.is_file():
            raise InvalidArgument(f"there is no file {path}", hint="name the file of the old version")
        package, _, name = module.rpartition(".")
        if path.stem != name:
            if package:
                raise InvalidArgument(
                    f"the old version of {module} must be called {name}.py, got {path.name}"
                )
            (Path(first) / f"{name}.py").write_bytes(path.read_bytes())
        yield first, str(path.parents[module.count(".")])


def _git(folder: Path, *arguments: str) -> bytes:
    try:
        command = ["git", "-C", str(folder), *arguments]
        return subprocess.run(command, capture_output=True, check=True).stdout  # noqa: S603 - no shell
    except FileNotFoundError:
        raise InvalidArgument("git is not installed", hint="name the file of the old version") from None
    except subprocess.CalledProcessError as error:
        raise InvalidArgument(f"git failed: {error.stderr.decode(errors='replace').strip()}") from None


def _load_old(target: str, against: str) -> tuple[App, set[tuple[Path, str]]]:
    """Return the old version's app, and its `_variables_of`."""
    if not against.startswith(_REVISION):
        return _load_isolated(against, sys.path[:])
    with _old_revision(target, against) as (old_target, root, old):
        # The working tree may be on the path, as after `pip install -e`.
        return _load_isolated(old_target, [_in_copy(each, root, old) for each in sys.path])


def _load_isolated(target: str, folders: list[str]) -> tuple[App, set[tuple[Path, str]]]:
    """Load an app from `folders`, and unload its modules, so that the next version imports its own copies."""
    known = set(sys.modules)
    path = sys.path[:]
    sys.path[:] = folders
    app, _, _ = load(target, {})
    variables = _variables_of(app)
    for name in sys.modules.keys() - known:
        if _is_user_module(name):
            del sys.modules[name]
    sys.path[:] = path
    return app, variables


def _is_user_module(name: str) -> bool:
    """Return whether a loaded module is user code: not installed, and not part of Python or Coterie."""
    file = getattr(sys.modules[name], "__file__", None) or ""
    return not is_installed(file) and name.partition(".")[0] not in {*sys.stdlib_module_names, "coterie"}


def _load_old_project(target: str, against: str) -> App:
    """Return the app of an old revision of the Django project that this process has already loaded.

    Django can be set up only once, so the old revision imports fresh copies of Django and of every package
    that uses it.
    """
    modules = sys.modules.copy()
    path = sys.path[:]
    users = {name.partition(".")[0] for name, module in modules.items() if _uses_django(module)}
    users -= {"coterie", "__main__"}
    with _checked_out(Path(folder_of(target)), against) as (root, old):
        own = {name for name, module in modules.items() if _is_below(root, module) and _is_user_module(name)}
        for name in modules.keys() - {"__main__"}:
            if name in own or name.partition(".")[0] in users or f"{name}.".startswith(_DJANGO):
                del sys.modules[name]
        sys.path[:] = [_in_copy(each, root, old) for each in path]
        try:
            with contextlib.chdir(_in_copy(".", root, old)):  # Loading adds the current folder to the path.
                return load(target, {})[0]
        finally:
            sys.modules.update(modules)
            sys.path[:] = path


def _in_copy(folder: str, root: Path, copy: Path) -> str:
    """Return the counterpart of a folder in a copy of `root`, or the folder itself if it has none."""
    path = Path(folder).resolve()
    if path.is_relative_to(root):
        counterpart = copy / path.relative_to(root)
        if counterpart.is_dir():
            return str(counterpart)
    return str(path)


def _is_below(root: Path, module: ModuleType) -> bool:
    names = getattr(module, "__dict__", {})
    places = [names["__file__"]] if names.get("__file__") else names.get("__path__", ())
    return any(Path(each).resolve().is_relative_to(root) for each in places)


def _uses_django(module: ModuleType) -> bool:
    """Return whether a module has imported a part of Django. This does not evaluate lazy objects."""
    for value in list(getattr(module, "__dict__", {}).values()):
        owner = value if issubclass(type(value), (type, FunctionType)) else type(value)
        origin = value.__name__ if type(value) is ModuleType else getattr(owner, "__module__", "")
        if str(origin).partition(".")[0] == "django":
            return True
    return False
