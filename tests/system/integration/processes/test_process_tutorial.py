"""The tutorial, followed as a reader would: files are saved, changes made, and each `$` line is run.

A command must print the lines that the page shows, in their order. `...` stands for any text.
"""

import asyncio
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import pytest
from free_ports import free_ports
from lab import servers as lab
from process_harness import PATIENCE_S, clean_environment
from test_process_docs import ROOT, commands, plain

pytestmark = pytest.mark.ci

*PAGES, PRODUCTION = (page.read_text() for page in sorted((ROOT / "docs/tutorial").glob("*.md")))
DEVELOPMENT = "".join(PAGES)
SERVER = "tickets:secret@localhost:5432/tickets"
LOOKS = ("coterie status", "coterie runs", "coterie doctor", ".result()")
"""These change nothing. They are repeated until the nodes have caught up, since a reader types slowly."""
QUICKER = " --faults aimed --time 8s --shrink 0 --jobs 1"
"""The whole search of `coterie sim` takes minutes. These faults are the ones that find the planted bug."""


def shows(printed: Iterable[str], expected: list[str]) -> bool:
    """Say whether the expected lines come in their order. Reads no further than the last of them."""
    lines = map(plain, printed)
    patterns = [".*".join(map(re.escape, plain(line).split("..."))) for line in expected if line != "..."]
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


class Reader:
    """Somebody with a folder and a terminal."""

    def __init__(self, folder: Path, program: str = "tickets.py") -> None:
        self.folder = folder
        self.program = folder / program
        self.environment = clean_environment(folder, {"COTERIE_HTTP": "127.0.0.1:0"})
        self.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.background: list[subprocess.Popen[str]] = []

    def follow(self, text: str) -> None:
        try:
            for block in re.finditer(r"^```(\w+)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE):
                if block[1] == "python":
                    (self.folder / block[2].split()[1]).write_text(block[2])
                elif block[1] == "diff":
                    self.change(self.program, block[2])
                for line, expected in commands(block[0]):
                    self.enter(line, expected)
        finally:
            self.stop(signal.SIGKILL)

    def change(self, file: Path, diff: str) -> None:
        for old, new in re.findall(r"^-(.*\n)(?:\+(.*\n))?", diff, re.MULTILINE):
            assert old in file.read_text()
            file.write_text(file.read_text().replace(old, new))

    def enter(self, line: str, expected: list[str]) -> None:
        if line.startswith("export "):
            name, _, value = line.removeprefix("export ").partition("=")
            self.environment[name] = value
        elif line == "kill -9 $!":
            self.stop(signal.SIGKILL)
            program = self.folder / "tickets.py"  # Its pause was only there to leave time for the kill.
            program.write_text(program.read_text().replace("time.sleep(10)", "time.sleep(0)"))
        elif line in {"kill $!", "kill $(jobs -p)"}:
            self.stop(signal.SIGTERM)
        elif line.endswith(" &"):
            process = self.start(line.removesuffix(" &"))
            self.background.append(process)
            assert process.stdout is not None
            assert shows(process.stdout, expected), line
        elif line.startswith("coterie sim"):
            self.run(line.replace("--universes 20", "--universes 3") + QUICKER, expected)
        else:
            self.run(line, expected)

    def start(self, line: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            ("bash", "-c", f"exec {line}"),
            cwd=self.folder, env=self.environment, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def run(self, line: str, expected: list[str]) -> None:
        status = 1 if any("breaks a promise" in text for text in expected) else 0
        deadline = time.monotonic() + (PATIENCE_S if any(look in line for look in LOOKS) else 0)
        while True:
            process = self.start(line)
            printed, _ = process.communicate()
            if process.returncode == status and shows(printed.splitlines(), expected):
                return
            assert time.monotonic() < deadline, f"{line}\n{printed}"

    def stop(self, number: int) -> None:
        while self.background:
            process = self.background.pop()
            process.send_signal(number)
            process.communicate(timeout=PATIENCE_S)


@pytest.mark.nightly
def test_the_tutorial_runs_from_the_first_task_to_the_fixed_bug(tmp_path: Path) -> None:
    assert len(list(commands(DEVELOPMENT))) == DEVELOPMENT.count("\n$ ") > 15
    Reader(tmp_path).follow(DEVELOPMENT)


@pytest.mark.nightly
@pytest.mark.servers("postgres")
async def test_the_production_part_of_the_tutorial_runs(tmp_path: Path) -> None:
    assert len(list(commands(PRODUCTION))) == PRODUCTION.count("\n$ ") > 5
    only_files = DEVELOPMENT.replace("```console", "```text")
    async with lab.start("postgres") as server:
        page = PRODUCTION.replace("8000", str(free_ports(1))).replace(SERVER, server.url.partition("://")[2])
        await asyncio.to_thread(Reader(tmp_path).follow, only_files + page)


@pytest.mark.nightly
def test_a_pipeline_with_an_approval_is_debugged_and_continued_as_the_guide_says(tmp_path: Path) -> None:
    Reader(tmp_path, "news.py").follow((ROOT / "docs/how-to/tasks/debug.md").read_text())


def test_a_wrong_page_would_be_noticed() -> None:
    printed = ["run  status  node", "checkout/1  done  tickets-2"]
    assert shows(printed, ["...", "checkout/1 done ..."])
    assert not shows(printed, ["checkout/1 failed ..."])
    assert not shows(printed, ["checkout/1 done"])
    assert not shows(printed, ["checkout/1 ...", "run ..."])
