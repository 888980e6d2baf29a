"""The sources keep the shape that the design asks for. Each test names all files that break its rule."""

import ast
import functools
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages

import grimp
import pytest

import coterie
from coterie._core.engines import all_engines
from coterie._core.kernel.settings.config import DEFAULT_URL

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "coterie"
TEXTS = {path.relative_to(PACKAGE).as_posix(): path.read_text() for path in sorted(PACKAGE.rglob("*.py"))}
MAX_FUNCTION_LINES = 65
MAY_ASK_THE_MACHINE = ("_core/system/", "_core/engines/", "engines/", "_ops/cli/", "testing/")
MAY_ASK_THE_MACHINE += ("_core/telemetry/log_output.py",)  # Its thread serves the process, and no node.
MAY_ASK_THE_MACHINE += ("_core/concurrency/synchronous/presence.py",)  # For a deadline outside any node.
MAY_ASK_THE_MACHINE += ("_core/concurrency/native.py",)  # An event loop has a clock of its own.
EXTRAS = ["aiormq", "asyncpg", "cassandra", "confluent_kafka", "grpc", "redis", "sqlite3"]
EXTRAS += ["aiohttp", "click", "cryptography", "httpx", "opentelemetry", "pydantic", "rich", "uvloop"]
EXTRAS += [
    "agents",
    "celery",
    "cronsim",
    "django",
    "eth_account",
    "eth_utils",
    "langchain",
    "langchain_core",
    "langgraph",
    "pydantic_ai",
    "pyspark",
    "sqlalchemy",
    "watchfiles",
]
NEED_A_PROJECT = {
    f"coterie.django.{name}"
    for name in ("admin", "admin_actions", "backend", "models", "setup", "simulation", "upgrading")
} | {"coterie.django.management.commands.migrate", "coterie.testing.races.runner"}
INSTALLED_NIGHTLY = ("coterie.engines.cassandra.", "coterie.integrations.spark")
"""The modules whose libraries only `make test-all` installs."""
LATE_IMPORTS = {"__main__.py", "celery/node_process.py", "django/admin.py", "django/apps.py"}
"""The files in which it matters when an import runs: after a signal handler is set, or Django is set up."""


@functools.cache
def trees() -> dict[str, ast.Module]:
    return {name: ast.parse(text) for name, text in TEXTS.items()}


def functions(tree: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def imports_of(text: str, *modules: str) -> list[str]:
    """Return the lines that import one of `modules`."""
    return re.findall(rf"^\s*(?:lazy )?(?:import|from) (?:{'|'.join(modules)})\b.*", text, re.MULTILINE)


def tracked_files() -> list[Path]:
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, text=True)
    paths = [ROOT / name for name in listed.stdout.split("\0") if name]
    return [path for path in paths if path.is_file()]


def lines_of(node: ast.stmt) -> int:
    return (node.end_lineno or 0) - node.lineno + 1


def lines_of_docstring(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    return lines_of(function.body[0]) if ast.get_docstring(function) else 0


@pytest.mark.ci
def test_a_function_fits_a_screen() -> None:
    """Its docstring does not count: that of a command is its whole `--help`."""
    long_functions = {
        f"{name}:{function.lineno} {function.name}": length
        for name, tree in trees().items()
        for function in functions(tree)
        if (length := lines_of(function) - lines_of_docstring(function)) > MAX_FUNCTION_LINES
    }
    assert not long_functions


@pytest.mark.ci
def test_a_file_says_what_it_is() -> None:
    assert not [
        name
        for name, tree in trees().items()
        if not ast.get_docstring(tree) and not name.endswith("__main__.py")
    ]


@pytest.mark.ci
def test_an_engine_is_named_only_by_itself() -> None:
    # The memory engine is what tests are made of, and its wire is one way to listen.
    engines = [engine for engine in all_engines() if engine.name != "memory"]
    names = "|".join(name for engine in engines for name in engine.schemes)
    as_text = re.compile(rf"({names})(:.*)?", re.DOTALL)
    as_module = re.compile(rf"(.*\.)?engines\.({names})\b.*")
    named = [
        f"{name}:{node.lineno}"
        for name, tree in trees().items()
        if not name.startswith(
            (
                "engines/",
                "_core/engines/",
                "django/database_url.py",
                "testing/postgres/",
                "testing/races/",  # It names the backends of Django.
                "testing/simulation/database/",
            )
        )
        for node in ast.walk(tree)
        if (
            isinstance(node, ast.Constant)
            and node.value != DEFAULT_URL
            and as_text.fullmatch(str(node.value))
        )
        or (isinstance(node, ast.ImportFrom) and as_module.fullmatch(node.module or ""))
    ]
    assert not named


def test_time_and_chance_come_from_the_ports() -> None:
    found = {
        name: lines
        for name, text in TEXTS.items()
        if not name.startswith(MAY_ASK_THE_MACHINE)
        and not re.search(r"/cli(/|\.py)", name)
        and (
            lines := [
                *imports_of(text, "time", "random", "secrets"),
                *re.findall(r"uuid\.uuid\d|urandom", text),
            ]
        )
    }
    assert not found


@pytest.mark.ci
def test_no_modules_import_each_other_in_a_circle() -> None:
    """Lazy imports count, and so do those inside functions."""
    graph = grimp.build_graph("coterie", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    graphlib.TopologicalSorter(imports).prepare()  # raises CycleError, which names the circle


@pytest.mark.ci
def test_imports_stand_at_the_top() -> None:
    """What many processes never use is a `lazy import`. One that may fail stands in a `try` or a `with`."""
    late = [
        f"{name}:{node.lineno}"
        for name, tree in trees().items()
        if name not in LATE_IMPORTS
        for function in functions(tree)
        for node in function.body
        if isinstance(node, ast.Import | ast.ImportFrom)
    ]
    assert not late


def test_one_module_patches_python() -> None:
    patching = re.compile(
        r"register_at_fork|atexit\.register|set_task_factory|set_default_executor|setLogRecordFactory"
        r"|setLoggerClass|method-assign|vars\(loop\)|sys\.meta_path"
        r"|^ *(?:asyncio|builtins|logging|os|sys|threading|time)\.\w+ = ",
        re.MULTILINE,
    )
    found = {
        (name, patch)
        for name, text in TEXTS.items()
        if not name.startswith(("testing/", "_core/concurrency/patches.py"))
        for patch in patching.findall(text)
    }
    assert not found


def test_no_mutant_patches_source_text() -> None:
    texts = {path.name: path.read_text() for path in (ROOT / "tests").rglob("*.py") if path != Path(__file__)}
    assert not [name for name, text in texts.items() if "getsource" in text and re.search(r"\bexec\(", text)]


@pytest.mark.ci
def test_a_decision_does_no_io() -> None:
    machines = {
        name: TEXTS[name]
        for name, tree in trees().items()
        if name.endswith("machine.py")
        or re.search(r"\b(no|without) I/O\b", ast.get_docstring(tree) or "", re.IGNORECASE)
    }
    assert len(machines) > 3
    io = ("asyncio", "time", "random", "socket", "os")
    assert not {name: lines for name, text in machines.items() if (lines := imports_of(text, *io))}


@pytest.mark.ci
def test_every_exported_name_exists_once() -> None:
    for module_info in walk_packages(coterie.__path__, "coterie."):
        name = module_info.name
        if name.endswith("__main__") or name in NEED_A_PROJECT or name.startswith(INSTALLED_NIGHTLY):
            continue
        module = import_module(module_info.name)
        exported = list(getattr(module, "__all__", ()))
        assert sorted(set(exported)) == sorted(exported), module_info.name
        missing = [name for name in exported if not hasattr(module, name)]
        assert not missing, f"{module_info.name} exports {missing}"


def loaded_by(program: str) -> set[str]:
    """Return the names of all modules that are loaded once `program` has run."""
    program = f"{program}\nimport sys; print(*sys.modules)"
    out = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    return set(out.split())


@pytest.mark.ci
def test_engines_and_extras_are_loaded_only_when_they_are_used() -> None:
    loaded = loaded_by("import coterie; coterie.App('shop').map('stock', int)")
    assert not loaded & set(EXTRAS)


def test_no_commit_names_a_machine() -> None:
    # Written in parts, so that this file does not name them either.
    words = ["registry." + "npmjs", "pypi." + "org/simple", "/ro" + "ot/", "/wo" + "rk/main"]
    pattern = re.compile("|".join(map(re.escape, words)))
    found = []
    for path in tracked_files():
        try:
            text = path.read_text()
        except UnicodeDecodeError:
            continue
        if pattern.search(text):
            found.append(path.relative_to(ROOT).as_posix())
    assert not found


LOG_LEVELS = {"debug", "info", "warning", "error", "exception", "critical", "log"}
LOG_VALUE = re.compile(r"%(?:\(\w+\))?[\d.]*[a-z]")


def log_formats(tree: ast.AST) -> Iterator[str]:
    """Yield the formats that are written in the calls of loggers."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in LOG_LEVELS:
            constants = (each.value for each in node.args[:2] if isinstance(each, ast.Constant))
            yield from (each for each in constants if isinstance(each, str))


@pytest.mark.ci
def test_a_log_format_with_two_values_has_four_words_to_search_for() -> None:
    terse = [
        f"{name}: {text}"
        for name, tree in trees().items()
        if name != "_core/telemetry/audit.py"  # Its lines are records for programs.
        for text in log_formats(tree)
        if len(LOG_VALUE.findall(text)) >= 2 and len(re.findall(r"[A-Za-z']+", LOG_VALUE.sub("", text))) < 4
    ]
    assert not terse
