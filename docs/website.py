"""Builds the docs site from the Markdown files of the repository.

python docs/website.py             into build/docs; a warning is an error
python docs/website.py --serve     and shows it on this machine, since the search needs a server
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from base64 import b64encode
from pathlib import Path

__all__ = ["diagram"]

ROOT = Path(__file__).parents[1]
PAGES = ROOT / "build" / "pages"
SITE = ROOT / "build" / "docs"
FILES = (
    "*.md",
    "docs/**/*.md",
    "docs/*.svg",
    "docs/images/*",
    "examples/README.md",
    "examples/**/*.py",
    "tests/testing/simulation/bugs/*.py",
)
"""The pages, and what they link to. They keep their places, so that their links work on the site too."""


def diagram(source: str, *_: object, **__: object) -> str:
    """Return a Mermaid diagram as an image in HTML, so that the site needs no script for it."""
    from merm import render_diagram

    svg: str = render_diagram(source).replace("<svg ", '<svg font-family="sans-serif" ', 1)
    return f'<img alt="diagram" src="data:image/svg+xml;base64,{b64encode(svg.encode()).decode()}">'


def build() -> None:
    """Build the site. Exits with an error if there is a warning."""
    shutil.rmtree(PAGES, ignore_errors=True)
    for file in (file for pattern in FILES for file in ROOT.glob(pattern)):
        page = PAGES / file.relative_to(ROOT)
        page.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(file, page)
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "docs")}  # for `diagram`
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    if subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode:
        sys.exit("the docs site has mistakes, see above")


def main() -> None:
    build()
    if "--serve" not in sys.argv:
        print(f"Open {SITE / 'index.html'}. For the search, run: make docs ARGS=--serve")
        return
    server = [sys.executable, "-m", "http.server", "8080", "--bind", "127.0.0.1", "--directory", str(SITE)]
    subprocess.run(server, check=False)


if __name__ == "__main__":
    main()
