"""Finds the server executables of engines on this machine."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from coterie.testing.postgres.programs import newest_first

from .errors import LabError

_VERSION = re.compile(r"\d+(?:\.\d+)+")


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """Where the program of an engine comes from. The first source that has it is used.

    `go_module` at `version` is built with Go's toolchain. `jars` are artifacts of Maven Central, which the
    lab downloads and gives a program that runs their classes. `conda` is a package of conda-forge,
    which micromamba installs at `version`. `wheel` is a package whose wheel contains the program, in `folder`
    of `wheel_module`, or among the scripts if that is None. `debian` is a package of Debian. If it is
    installed, the program is on the PATH or in a folder that matches one of `globs`; otherwise the lab
    unpacks it into a folder of its own.
    """

    program: str
    debian: str = ""
    wheel_speaks_tls: bool = True
    wheel: str | None = None
    wheel_module: str | None = None
    folder: str | None = None
    go_module: str | None = None
    jars: tuple[str, ...] = ()
    java: str | None = None
    """The version of Java from conda-forge that runs the jars, if the machine's may be too new for them."""
    conda: str | None = None
    version: str | None = None
    globs: tuple[str, ...] = ()
    by_hand: str = ""
    """Instructions for installing the program manually, if the lab cannot install it."""
    read_version: Callable[[Path], str] | None = None
    """Returns the version of a program that has no option `--version`."""


@dataclass(frozen=True, kw_only=True)
class Binary:
    """An engine's executable that was found on this machine.

    `origin` is the source that it came from, and `libraries` are folders of shared libraries that it needs.
    """

    engine: str
    path: Path
    origin: str
    version: str
    libraries: tuple[Path, ...] = ()

    def beside(self, program: str) -> Path:
        """Return another program in the same folder, such as `psql` beside `postgres`."""
        for folder in (self.path.resolve().parent, self.path.parent):  # `path` may be a link
            if (folder / program).exists():
                return folder / program
        raise LabError(f"{program} is not beside {self.path}, as it is in complete installations")

    def environment(self) -> dict[str, str]:
        """Return the environment variables that the program needs."""
        return _environment(self.libraries)


class _Candidate(NamedTuple):
    path: Path
    origin: str
    speaks_tls: bool = True
    libraries: tuple[Path, ...] = ()


def home() -> Path:
    """Return the folder for built and unpacked programs: COTERIE_LAB_HOME, or in Python's environment."""
    given = os.environ.get("COTERIE_LAB_HOME")
    return Path(given) if given else Path(sys.prefix) / "share" / "coterie" / "lab"


def unpacked(engine: str) -> Path:
    """Return the folder into which Debian's packages of `engine` are unpacked."""
    return home() / f"{engine}-debian"


def _candidates(engine: str, recipe: Recipe) -> Iterator[_Candidate]:
    variable = f"COTERIE_LAB_{engine.upper()}"
    given = os.environ.get(variable)
    if given:
        yield _Candidate(Path(given), variable)
        return
    if recipe.conda is not None:
        yield _Candidate(home() / f"{engine}-{recipe.version}" / "bin" / recipe.program, "conda-forge")
    elif recipe.version:
        origin = "Maven Central" if recipe.jars else "built from Go modules"
        yield _Candidate(home() / f"{engine}-{recipe.version}" / recipe.program, origin)
    yield from _in_wheel(recipe)
    found = shutil.which(recipe.program)
    if found is not None:
        yield _Candidate(Path(found), "PATH")
    for pattern in recipe.globs:
        for folder in newest_first(Path("/").glob(pattern.lstrip("/"))):
            yield _Candidate(folder / recipe.program, str(folder))
    root = unpacked(engine)
    libraries = tuple(path for path in root.glob("usr/lib/*-linux-*") if path.is_dir())
    for pattern in ("usr/bin", *recipe.globs):
        for path in newest_first(root.glob(f"{pattern.lstrip('/')}/{recipe.program}")):
            yield _Candidate(path, f"Debian's {recipe.debian}", libraries=libraries)


def _in_wheel(recipe: Recipe) -> Iterator[_Candidate]:
    origin = f"wheel {recipe.wheel}"
    if recipe.wheel is None:
        return
    if recipe.wheel_module is None:
        yield _Candidate(Path(sysconfig.get_path("scripts")) / recipe.program, origin)
        return
    spec = importlib.util.find_spec(recipe.wheel_module)
    if spec is not None:
        for location in spec.submodule_search_locations or []:
            for path in sorted(Path(location).glob(f"{recipe.folder}/{recipe.program}")):
                yield _Candidate(path, origin, recipe.wheel_speaks_tls)


def locate(engine: str, recipe: Recipe, *, tls: bool) -> Binary:
    """Return the first program that the sources of `recipe` have. Raises `LabError` if there is none."""
    for path, origin, speaks_tls, libraries in _candidates(engine, recipe):
        if tls and not speaks_tls:
            continue
        if path.is_file() and os.access(path, os.X_OK):
            version = recipe.read_version(path) if recipe.read_version else _version_of(path, libraries)
            return Binary(engine=engine, path=path, origin=origin, version=version, libraries=libraries)
        if origin.startswith("COTERIE_LAB_"):
            raise LabError(f"{origin}={path} is not an executable program")
    message = f"{recipe.program} is not installed"
    if tls:
        message += ", or in a build without TLS"
    option = " --tls" if tls else ""
    remedies = [recipe.by_hand or f"python -m lab install{option} {engine}"]
    if recipe.debian:
        remedies.append(f"apt-get install {recipe.debian}")
    remedies.append(f"set COTERIE_LAB_{engine.upper()} to the path of one")
    raise LabError(message, hint=", or ".join(remedies))


def _environment(libraries: tuple[Path, ...]) -> dict[str, str]:
    return {"LD_LIBRARY_PATH": os.pathsep.join(map(str, libraries))} if libraries else {}


def _version_of(path: Path, libraries: tuple[Path, ...]) -> str:
    """Ask a program for its version. Raises `LabError` if it does not run."""
    try:
        done = subprocess.run(  # noqa: S603 - the program that the caller is about to run
            [str(path), "--version"],
            capture_output=True,
            text=True,
            timeout=10,
            check=True,
            env={**os.environ, **_environment(libraries)},
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise LabError(f"{path} does not run: {error}") from error
    match = _VERSION.search(done.stdout + done.stderr)
    return match.group() if match else "unknown"
