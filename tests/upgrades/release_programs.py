"""Runs the nodes and the commands of one app on either release."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from releases import environment, python

NOTES = """
from pathlib import Path

async def note(text: str) -> None:
    with Path("notes").open("a") as notes:
        print(text, file=notes)
"""


class Program:
    """The file of an app, run by one release. All programs of an app share a SQLite file."""

    def __init__(self, file: Path, source: str, *, old: bool, **variables: str) -> None:
        self.database = file.with_suffix(".db")
        self._file = file
        self._source = source
        self._variables = environment(f"sqlite:///{self.database}") | variables
        self._interpreter = python(old=old)
        file.with_name("notes.py").write_text(NOTES)
        file.with_name("notes").touch()

    @contextmanager
    def node(self) -> Iterator[None]:
        command = self._python("-m", "coterie", "run", self._file.name, "--json", "--until-eof")
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=self._variables, cwd=self._file.parent, **pipes) as node:
            assert b'"ready"' in node.stdout.readline()
            try:
                yield
            finally:
                node.communicate()

    def start_work(self) -> None:
        self._output(self._file.name)

    def coterie(self, command: str, *arguments: str) -> str:
        return self._output("-m", "coterie", *command.split(), self._file.name, *arguments)

    def show(self, run: str) -> dict[str, Any]:
        return json.loads(self.coterie("runs show", run, "--json"))

    def diagnosis(self) -> dict[str, Any]:
        return json.loads(self.coterie("doctor", "--json", "--fail-on=critical"))

    def long_waits(self) -> str:
        findings = self.diagnosis()["findings"]
        return "\n".join(each["summary"] for each in findings if each["check"] == "long_wait")

    def notes(self) -> list[str]:
        return self._file.with_name("notes").read_text().splitlines()

    def _output(self, *arguments: str) -> str:
        command = self._python(*arguments)
        return subprocess.check_output(command, env=self._variables, cwd=self._file.parent, text=True)

    def _python(self, *arguments: str) -> list[str]:
        self._file.write_text(self._source)
        return [self._interpreter, "-B", *arguments]
