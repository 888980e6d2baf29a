"""`coterie init`: writes a small starter project."""

import os
import shlex
from pathlib import Path

from coterie._core.errors import AlreadyExists
from coterie._core.kernel.declarations import checked_name

from . import generator
from .generator import Terminal
from .options import as_json

_PROGRAM = '''\
from coterie import App

app = App("{name}")


@app.task
def greet(name: str) -> str:
    """Greet somebody. If its node dies, another one runs this again."""
    return f"Hello, {{name}}!"


if __name__ == "__main__":
    print(greet.sync("Ada"))
'''

_SETTINGS = """\
program = "tasks.py"

# `coterie config` shows all settings. Without an engine, the data is in SQLite, in .coterie/.
# engine = "postgresql://localhost/{name}"
"""

_TEST = """\
from coterie.testing import cluster_fixture

from tasks import app, greet

cluster = cluster_fixture(app)


def test_greet(cluster):
    run = greet.sync.start("Ada")
    cluster.run_until_idle()
    assert run.result() == "Hello, Ada!"
"""

_FILES = {"tasks.py": _PROGRAM, "coterie.toml": _SETTINGS, "test_tasks.py": _TEST}

_NEXT = """\
  coterie up --nodes 1 --reload    # runs the tasks, and prints a link to the console
  python tasks.py                  # in another terminal: starts one, and prints its result
  python -m pytest                 # tests it; needs `pip install pytest`"""


@generator.command("init", (as_json,))
def command(terminal: Terminal, folder: Path = Path(), *, name: str = "app") -> None:
    """Write a small project into FOLDER: a program with one task, its settings and a test.

    If any of these files already exists, nothing is written.

    Options:
        --name NAME: The name of the app. Its data is stored under this name.

    Examples:
        coterie init
        coterie init shop --name shop
    """
    checked_name("an app", name)
    files = {folder / file: text.format(name=name) for file, text in _FILES.items()}
    if taken := [str(path) for path in files if os.path.lexists(path)]:
        raise AlreadyExists(
            f"nothing was written, because these files already exist: {', '.join(taken)}",
            hint="name a new folder: coterie init FOLDER",
        )
    folder.mkdir(parents=True, exist_ok=True)
    for path, text in files.items():
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    names = [*map(str, files)]
    enter = "" if folder == Path() else f"  cd {shlex.quote(str(folder))}\n"
    terminal.report(f"Wrote {', '.join(names)}. Next:\n\n{enter}{_NEXT}", files=names)
