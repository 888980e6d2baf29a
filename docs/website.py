"""Builds the docs site from the Markdown files of the repository.

python docs/website.py             into build/docs; a warning is an error
python docs/website.py --serve     and shows it on this machine, since the search needs a server
"""

import os
import re
import shutil
import subprocess
import sys
from base64 import b64encode
from pathlib import Path
from urllib.parse import unquote

__all__ = ["broken_links", "diagram"]

ROOT = Path(__file__).parents[1]
PAGES = ROOT / "build" / "pages"
SITE = ROOT / "build" / "docs"
FILES = (
    "*.md",
    "LICENSE",
    "changes/*.md",
    "docs/**/*.md",
    "docs/images/*",
    "benchmarks/work/shop.py",
    "deploy/Containerfile",
    "deploy/README.md",
    "deploy/**/*.yaml",
    "examples/**/README.md",
    "examples/**/*.py",
    "tests/testing/simulation/bugs/*.py",
)
"""The pages, and what they link to. They keep their places, so that their links work on the site too."""
_SCAFFOLDING = re.compile(r"^<!-- (test\n.*?^-->|(in|not run:) [^\n]*)\n", re.DOTALL | re.MULTILINE)
"""The comments for tests/docs/test_examples.py."""
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
"""The front matter of the design pages, which would otherwise push the guides out of the search results."""


def diagram(source: str, *_: object, **__: object) -> str:
    """Return a Mermaid diagram as an image in HTML, so that the site needs no script for it."""
    from merm import render_diagram

    svg: str = render_diagram(source).replace("<svg ", '<svg font-family="sans-serif" ', 1)
    return f'<img alt="diagram" src="data:image/svg+xml;base64,{b64encode(svg.encode()).decode()}">'


def broken_links(site: Path) -> list[str]:
    """Return the links in the pages of a built site whose file or anchor does not exist."""
    pages = {page.resolve(): page.read_text() for page in site.rglob("*.html")}
    broken = []
    for page, html in pages.items():
        article = html.partition("<article")[2].partition("</article>")[0]
        for link in re.findall(r' (?:href|src)="([^":]*)"', article):
            path, _, anchor = unquote(link).partition("#")
            target = (page.parent / path).resolve() if path else page
            if not target.is_file() or (anchor and f' id="{anchor}"' not in pages.get(target, "")):
                broken.append(f"{page.relative_to(site.resolve())}: {link}")
    return broken


def build() -> None:
    """Build the site. Exits with an error if there is a warning or a broken link."""
    shutil.rmtree(PAGES, ignore_errors=True)
    for file in (file for pattern in FILES for file in ROOT.glob(pattern)):
        page = PAGES / file.relative_to(ROOT)
        page.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(file, page)
        if page.suffix == ".md":
            front_matter = _NOT_SEARCHED if file.parent.name == "design" else ""
            page.write_text(front_matter + _SCAFFOLDING.sub("", file.read_text()))
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "docs")}  # for `diagram`
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    if subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode:
        sys.exit("the docs site has mistakes, see above")
    if broken := broken_links(SITE):
        sys.exit("\n".join(["the docs site has broken links:", *broken]))


def main() -> None:
    build()
    if "--serve" not in sys.argv:
        print(f"Open {SITE / 'index.html'}. For the search, run: make docs ARGS=--serve")
        return
    server = [sys.executable, "-m", "http.server", "8080", "--bind", "127.0.0.1", "--directory", str(SITE)]
    subprocess.run(server, check=False)


if __name__ == "__main__":
    main()
