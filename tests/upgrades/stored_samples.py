"""The data that each release has really written, with work in every state: see `begin` in bookshop.py.

A sample never changes. After a release, add its own:

    scripts/install.sh coterie-0.7
    PYTHONPATH=.:tests .venv/bin/python tests/upgrades/stored_samples.py 0.7
"""

import gzip
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import servers
from releases import BOOKSHOP, dump, execute, folder_of, python_of, run_bookshop

_FOLDER = Path(__file__).with_name("samples")
_FIFTY_YEARS_S = 50 * 365 * 86400


def restore(release: str, engine: str) -> None:
    """Load a release's sample into an empty engine on SQLite or PostgreSQL."""
    if engine.startswith("sqlite:///"):
        file = Path(engine.removeprefix("sqlite:///"))
        file.write_bytes(gzip.decompress((_FOLDER / f"{release}.db.gz").read_bytes()))
    else:
        sql = gzip.decompress((_FOLDER / f"{release}.sql.gz").read_bytes()).decode()
        execute(engine, sql.replace("sample_schema", engine.partition("?schema=")[2]))


def bookshop_of(release: str) -> Path:
    """Return the program of a sample. Release 0.2 needs an earlier one, which the source of 0.3 has."""
    if release == "0.2":
        return folder_of("0.3") / "checkout/tests/upgrades/bookshop.py"
    return BOOKSHOP


def _write_on_sqlite(release: str, file: Path) -> bytes:
    run_bookshop(python_of(release), "begin", f"sqlite:///{file}", bookshop_of(release))
    with closing(sqlite3.connect(file, autocommit=True)) as database:
        # Finished runs expire with the long leases. The others have run out while the sample was stored.
        database.execute("UPDATE leases SET ttl_s = iif(ttl_s > 600, ?, 0.001)", [_FIFTY_YEARS_S])
        database.execute("UPDATE meta SET value = 'an earlier boot' WHERE name = 'boot'")
        database.execute("VACUUM")
    return file.read_bytes()


def _write_on_postgres(release: str) -> bytes:
    engine = servers.postgres_url()
    run_bookshop(python_of(release), "begin", engine, bookshop_of(release))
    execute(engine, "UPDATE leases SET ends = ends + '50 years' WHERE ends > now() + '10 minutes'")
    return dump(engine).encode()


def _store(name: str, data: bytes) -> None:
    folder = bytes(BOOKSHOP.parents[2])  # Stored tracebacks contain it.
    blank = b"_" * len(folder)
    data = data.replace(folder, blank).replace(folder.hex().encode(), blank.hex().encode())
    (_FOLDER / name).write_bytes(gzip.compress(data, mtime=0))


if __name__ == "__main__":
    [_, chosen] = sys.argv
    try:
        with tempfile.TemporaryDirectory() as scratch:
            _store(f"{chosen}.db.gz", _write_on_sqlite(chosen, Path(scratch, "bookshop.db")))
        _store(f"{chosen}.sql.gz", _write_on_postgres(chosen))
    finally:
        servers.stop_all()
