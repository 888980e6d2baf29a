"""What the standard library does with files is the same on a real disk and on that of a simulated host."""

# ruff: noqa: PTH103, PTH105, PTH116, PTH121, PTH123, PTH207, PTH208 - every way to ask for a file is tried, the old ones as well

import contextlib
import errno
import fcntl
import glob
import gzip
import logging.handlers
import os
import shutil
import stat
import tempfile
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coterie.testing.simulation import World, run

pytestmark = pytest.mark.ci


def tree(folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(folder)): path.read_text() if path.is_file() else "folder"
        for path in sorted(folder.rglob("*"))
    }


def wrong(act: Callable[..., Any], *args: Any) -> str:
    try:
        act(*args)
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    return "fine"


def find(folder: Path) -> Any:
    with os.scandir(folder / "logs") as entries:
        seen = sorted((each.name, each.is_dir(), each.is_file(), each.stat().st_size) for each in entries)
    walked = [(os.path.relpath(at, folder), sorted(d), sorted(f)) for at, d, f in os.walk(folder)]
    found = glob.glob("**/*.log", root_dir=folder, recursive=True)
    return seen, walked, sorted(found), sorted(os.listdir(os.fsencode(folder)))


def copy(folder: Path) -> Any:
    shutil.copy(folder / "logs/0.log", folder / "logs/1.log")
    shutil.copy2(folder / "logs/0.log", folder / "copy")
    shutil.copytree(folder / "logs", folder / "all")
    same = (folder / "copy").stat().st_mtime == (folder / "logs/0.log").stat().st_mtime
    return tree(folder), same, os.path.samefile(folder / "copy", folder / "logs/0.log")


def move_and_remove(folder: Path) -> Any:
    (folder / "logs").rename(folder / "old")
    shutil.move(folder / "old/0.log", folder / "first")
    os.replace(folder / "first", folder / "old/1.log")
    before = tree(folder)
    (folder / "empty").mkdir()
    (folder / "empty").rmdir()
    shutil.rmtree(folder / "old")
    return before, tree(folder)


def temporary(folder: Path) -> Any:
    with tempfile.TemporaryDirectory(dir=folder) as inside:
        (Path(inside) / "a/b").mkdir(parents=True)
        with tempfile.NamedTemporaryFile("w+", dir=inside) as file, tempfile.TemporaryFile() as other:
            file.write("hello")
            file.seek(0)
            other.write(b"there")
            other.seek(0)
            seen = file.read(), other.read(), Path(file.name).exists()
        fd, name = tempfile.mkstemp(dir=inside)
        with os.fdopen(fd, "wb") as raw:
            raw.write(b"by descriptor")
        seen += (Path(name).read_bytes(), stat.S_IMODE(os.stat(name).st_mode))
    return seen, Path(file.name).exists(), Path(inside).exists()


def archives(folder: Path) -> Any:
    with gzip.open(folder / "a.gz", "wt") as file:
        file.write("packed")
    with zipfile.ZipFile(folder / "a.zip", "w") as archive:
        archive.write(folder / "logs/0.log", "0.log")
    with gzip.open(folder / "a.gz", "rt") as file, zipfile.ZipFile(folder / "a.zip") as archive:
        return file.read(), archive.read("0.log")


def errors(folder: Path) -> Any:
    log = folder / "logs/0.log"
    return [
        wrong(os.mkdir, folder / "logs"),
        wrong(os.rmdir, folder / "logs"),
        wrong(os.rmdir, folder / "none"),
        wrong(os.unlink, folder / "none"),
        wrong(os.unlink, folder / "logs"),
        wrong(os.listdir, log),
        wrong(os.scandir, folder / "none"),
        wrong(os.rename, folder / "none", log),
        wrong(os.rename, folder / "note", folder / "logs"),
        wrong(os.rename, folder / "logs", folder / "note"),
        wrong(os.readlink, log),
        wrong(open, folder / "logs"),
        wrong(open, log, "x"),
        wrong(shutil.copy, folder / "none", log),
        os.access(folder / "none", os.R_OK),
    ]


def logs(folder: Path) -> Any:
    (folder / "touched").touch()
    handler = logging.handlers.RotatingFileHandler(folder / "app.log", maxBytes=10, backupCount=2)
    for number in range(5):
        handler.emit(logging.makeLogRecord({"msg": f"line {number}"}))
    handler.close()
    first = os.open(folder / "touched", os.O_RDWR)
    second = os.dup(first)
    os.write(second, b"by another descriptor")
    os.close(first)
    os.close(second)
    return tree(folder), wrong(os.utime, folder / "none"), wrong(os.chmod, folder / "none", 0o600)


def rights_and_locks(folder: Path) -> Any:
    log = folder / "logs/0.log"
    log.chmod(0o600)
    os.utime(log, (5, 7))
    with open(log) as first, open(log) as second:
        fcntl.flock(first, fcntl.LOCK_EX | fcntl.LOCK_NB)
        taken = wrong(fcntl.flock, second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        first.close()
        fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
    fd = os.open(log, os.O_RDWR)
    with contextlib.closing(os.fdopen(fd, "rb+")):
        os.pwrite(fd, b"R", 0)
        part = os.pread(fd, 6, 0)
    return taken, stat.S_IMODE(log.stat().st_mode), part


@pytest.mark.parametrize(
    "use",
    [find, copy, move_and_remove, temporary, archives, errors, logs, rights_and_locks],
    ids=lambda use: use.__name__,
)
def test_files_are_as_on_a_real_disk(use: Callable[[Path], Any], tmp_path: Path) -> None:
    def prepared(folder: Path) -> Any:
        (folder / "logs").mkdir(parents=True)
        for number in range(3):
            (folder / f"logs/{number}.log").write_text(f"record {number}")
        (folder / "note").write_text("note")
        return use(folder)

    found = []

    async def program() -> None:
        found.append(prepared(Path("/simulated/folder")))

    async def main(world: World) -> None:
        await world.start("a", program)

    run(main)
    assert found == [prepared(tmp_path / "real")]
    assert not Path("/simulated").exists()


def test_a_folder_that_the_program_made_has_nothing_of_the_real_disk(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/left.over").write_text("from another run")
    (tmp_path / "template").write_text("hello")

    async def program() -> None:
        assert sorted(os.listdir(tmp_path)) == ["data", "template"]
        (tmp_path / "new").write_text("new")
        assert sorted(os.listdir(tmp_path)) == ["data", "new", "template"]
        assert (tmp_path / "template").read_text() == "hello"
        os.makedirs(tmp_path / "data", exist_ok=True)
        assert os.listdir(tmp_path / "data") == []
        assert not (tmp_path / "data/left.over").exists()

    async def main(world: World) -> None:
        await world.start("a", program)

    run(main)
    assert sorted(os.listdir(tmp_path)) == ["data", "template"]


def test_a_folder_of_the_project_exists_already(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/prices").write_text("tea,3")

    async def program() -> None:
        os.makedirs("data", exist_ok=True)
        assert (tmp_path / "data/prices").read_text() == "tea,3"
        with pytest.raises(FileExistsError):
            (tmp_path / "data").mkdir()
        os.makedirs("data/new")
        assert os.listdir("data") == ["new", "prices"]

    async def main(world: World) -> None:
        await world.start("a", program)

    run(main)
    assert os.listdir("data") == ["prices"]
