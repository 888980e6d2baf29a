"""Writes the tables of the docs whose content comes from the code, and the types of `.sync`.

python docs/generate.py           bring them up to date
python docs/generate.py --check   exit with 1 if one is out of date; a test does this
"""

import ast
import asyncio
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TypeGuard

import click
from generate_stub import package_of, stubs

import coterie
from coterie._core import errors
from coterie._core.engines import all_engines, configurations
from coterie._core.kernel.runtime import Block
from coterie._core.kernel.settings.config import OPTIONS, Option
from coterie._core.node.settings import all_options
from coterie._core.ports import LogGuarantees, StoreGuarantees, WireGuarantees
from coterie._core.system import SystemEntropy
from coterie._core.tasks.block import WorkflowBlock
from coterie._ops.cli.extensions import installed_extensions
from coterie._ops.cli.operators import commands
from coterie.peers.tcp import TcpWire

__all__ = ["out_of_date"]

FOLDER = Path(__file__).parent


def table(head: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    """Return a Markdown table."""
    lines = [list(head)]
    lines.append(["---"] * len(lines[0]))
    lines += [[str(cell) for cell in row] for row in rows]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _is_error(found: object) -> TypeGuard[type[errors.CoterieError]]:
    base = errors.CoterieError
    return isinstance(found, type) and issubclass(found, base) and found is not base


def error_table() -> str:
    """Return every error, its code, its outcome and what it means."""
    classes = [cls for cls in map(vars(errors).get, errors.__all__) if _is_error(cls)]
    return table(
        ["error", "code", "outcome", "meaning"],
        (
            (
                f"`{cls.__name__}`",
                f"`{cls.code}`",
                cls.default_outcome.replace("_", " "),
                (cls.__doc__ or "").split("\n\n")[0].replace("\n    ", " "),
            )
            for cls in sorted(classes, key=lambda cls: cls.__name__)
        ),
    )


async def wires() -> dict[str, WireGuarantees]:
    """Return what each wire guarantees, by what it is called."""
    tcp = TcpWire(entropy=SystemEntropy())
    await tcp.close()
    found = {"TCP, Unix socket": tcp.guarantees}
    for engine in all_engines():
        for guarantees in configurations(engine).values():
            found |= {f"`{engine.name}:`": each for each in guarantees if isinstance(each, WireGuarantees)}
    return found


def guarantee_tables() -> str:
    """Return what each engine guarantees, port by port."""
    rows = [
        (f"`{engine.name}:` {configuration}".rstrip(), each)
        for engine in all_engines()
        for configuration, guarantees in configurations(engine).items()
        for each in guarantees
    ]
    return "\n".join(
        (
            "Store:\n",
            table(
                ["engine", "reads", "writes survive", "clients share a", "shortest lease", "largest value"],
                (
                    (
                        name,
                        g.consistency,
                        g.durability,
                        g.scope,
                        f"{g.min_lease_s:g} s",
                        f"{g.max_value_bytes // 1024} KiB",
                    )
                    for name, g in rows
                    if isinstance(g, StoreGuarantees)
                ),
            ),
            "Log:\n",
            table(
                ["engine", "records survive", "clients share a"],
                ((name, g.durability, g.scope) for name, g in rows if isinstance(g, LogGuarantees)),
            ),
            "Wire:\n",
            table(
                ["wire", "nodes share a", "largest body"],
                (
                    (name, g.scope, f"{g.max_body_bytes // 1024:,} KiB")
                    for name, g in asyncio.run(wires()).items()
                ),
            ),
        )
    )


def options() -> dict[str, tuple[Option, str]]:
    """Return every option by name, with the package of its extension. That is empty for the core's."""
    found = {name: (option, "") for name, option in OPTIONS.items()}
    for extension in installed_extensions():
        for name, option in all_options([extension]).items():
            found.setdefault(name, (option, f"`{package_of(extension.__module__)}`"))
    return found


def settings_table() -> str:
    """Return every setting: its key, its option, its environment variable, its values and what it means."""
    return table(
        ["table", "key", "option", "environment variable", "default", "allowed", "meaning", "extension"],
        (
            (
                option.table and f"`[{option.table}]`",
                f"`{name}`",
                f"`{option.flag}`",
                f"`{option.environment}`",
                "" if option.default in {"", None} else f"`{option.default}`",
                option.values.describe(name),
                option.help,
                extension,
            )
            for name, (option, extension) in options().items()
        ),
    )


def _command_lines(found: Mapping[str, click.Command]) -> Iterator[str]:
    for word, command in found.items():
        yield word
        if isinstance(command, click.Group):
            yield from (f"{word} {rest}" for rest in _command_lines(command.commands))


def command_table() -> str:
    """Return the commands that each extension adds. A group stands for all commands in it."""
    core, added = set(_command_lines(commands())), dict[str, set[str]]()
    for extension in installed_extensions():
        lines = set(_command_lines(commands((extension,)))) - core  # type: ignore[arg-type] # A class is hashable.
        added.setdefault(package_of(extension.__module__), set()).update(
            line for line in lines if line.rpartition(" ")[0] not in lines
        )
    return table(
        ["extension", "commands"],
        (
            (f"`{package}`", ", ".join(f"`coterie {line}`" for line in sorted(lines)))
            for package, lines in sorted(added.items())
            if lines
        ),
    )


def client_options() -> str:
    """Return the options of the commands that run no node."""
    return ", ".join(f"`{option.flag}`" for option, _ in options().values() if option.for_clients) + "\n"


def metric_table() -> str:
    """Return the metrics of each kind of work, and all that the sources create with a literal name."""
    blocks: list[type[Block]] = [WorkflowBlock, *installed_extensions()]
    rows = [
        (f"`{name}`", kind, ", ".join(f"`{each}`" for each in work.labels))
        for block in blocks
        for work in block.work
        for kind, (name, _) in (
            ("counter", work.count),
            ("counter", work.errors),
            ("histogram", work.duration),
        )
    ]
    for path in Path(coterie.__file__).parent.rglob("*.py"):
        text = path.read_text()
        if not re.search(r'(gauge|counter|histogram)s?\(\s*"', text, re.IGNORECASE):
            continue
        assigned: dict[str, ast.expr] = {}
        for node in sorted(ast.walk(ast.parse(text)), key=lambda node: getattr(node, "lineno", 0)):
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(
                    ast.Name(name), _, ast.expr() as value
                ):
                    assigned[name] = value
                case ast.Call(ast.Name(maker), [ast.Constant(str(name)), *arguments]):
                    kind = maker.lower().removesuffix("s").removeprefix("metric")
                    if kind in {"counter", "gauge", "histogram"} and arguments:
                        given = (assigned.get(ast.unparse(each), each) for each in arguments[1:])
                        labels = () if maker == kind else next(map(ast.literal_eval, given), ())
                        rows.append((f"`{name}`", kind, ", ".join(f"`{each}`" for each in labels)))
    return table(["metric", "kind", "labels"], sorted(rows))


TABLES: dict[str, Callable[[], str]] = {
    "errors": error_table,
    "metrics": metric_table,
    "commands": command_table,
    "settings": settings_table,
    "client_options": client_options,
    "guarantees": guarantee_tables,
}
_PLACE = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def up_to_date(text: str) -> str:
    """Return `text` with its tables regenerated."""
    return _PLACE.sub(lambda found: f"{found[1]}\n{TABLES[found[2]]()}\n{found[3]}", text)


def out_of_date() -> dict[Path, str]:
    """Return the files that are not what the code says, with what they should contain."""
    wanted = {page: up_to_date(page.read_text()) for page in sorted(FOLDER.rglob("*.md"))} | stubs()
    return {file: text for file, text in wanted.items() if not file.exists() or text != file.read_text()}


def main() -> None:
    files = out_of_date()
    if "--check" in sys.argv:
        sys.exit(f"out of date, run python docs/generate.py: {[*files]}" if files else 0)
    for file, text in files.items():
        file.write_text(text)


if __name__ == "__main__":
    main()
