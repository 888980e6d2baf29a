"""The docs site builds."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_the_site_builds_without_a_warning() -> None:
    built = subprocess.run(
        [sys.executable, ROOT / "docs/website.py"], capture_output=True, text=True, check=False
    )
    assert built.returncode == 0, built.stdout + built.stderr


def test_a_link_to_a_missing_page_or_anchor_is_found(tmp_path: Path) -> None:
    links = "".join(f'<a href="{link}">' for link in ("b.html#here", "b.html#gone", "c.html", "https://c"))
    (tmp_path / "a.html").write_text(f"<article>{links}</article>")
    (tmp_path / "b.html").write_text('<h2 id="here">')
    broken_links = runpy.run_path(str(ROOT / "docs/website.py"))["broken_links"]
    assert broken_links(tmp_path) == ["a.html: b.html#gone", "a.html: c.html"]
