"""A program may use any feature of the language, and may keep the syntax of older Pythons."""

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

pytestmark = pytest.mark.ci

PROGRAMS = Path(__file__).with_name("programs")


def python(folder: Path, *arguments: object) -> str:
    command = [sys.executable, *map(str, arguments)]
    ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def write(folder: Path, **modules: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in modules.items():
        (folder / f"{name}.py").write_text(dedent(text))


@pytest.mark.parametrize("program", sorted(PROGRAMS.glob("*.py")), ids=lambda path: path.stem)
def test_a_program_runs_and_simulates(program: Path, tmp_path: Path) -> None:
    python(tmp_path, program)
    printed = python(tmp_path, "-m", "coterie", "sim", program, "--universes=1", "--time=5s")
    assert "Every promise was kept." in printed


SHOP = """
    import asyncio, sys
    sys.path.append("site-packages")
    {imports}
    lazy import unused
    from coterie import App, Retry, receive, step
    from coterie.testing import Cluster

    app = App("shop")
    paid = app.signal("paid", str)

    def charge() -> None:
        raise {error}

    @app.workflow
    async def checkout() -> str:
        try:
            await step(charge, retry=Retry(attempts=1))
        except {error}:
            return await receive(paid)

    async def main():
        async with Cluster(app, nodes=1, engine="sqlite:///shop.db"):
            if sys.argv[1] == "begin":
                run = await checkout.options(id="one").start()
                while (await run.status()).status != "waiting":
                    await asyncio.sleep(0.01)
            else:
                assert "bank.cards" not in sys.modules
                await checkout.handle("one").signal(paid, "in cash")
                print(await checkout.handle("one").result())
            assert "unused" not in sys.modules

    asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("imports", "error"),
    [
        ("lazy import bank.cards", "bank.cards.Declined"),
        ("lazy from bank import cards", "cards.Declined"),
        ("lazy from bank.cards import Declined", "Declined"),
        ("lazy import facade", "facade.Declined"),
    ],
)
def test_another_process_replays_the_error_of_a_lazily_imported_library(
    imports: str, error: str, tmp_path: Path
) -> None:
    write(tmp_path / "site-packages" / "bank", __init__="", cards="class Declined(Exception): ...")
    write(tmp_path / "site-packages", facade="from bank.cards import Declined", unused="")
    write(tmp_path, shop=SHOP.format(imports=imports, error=error))
    python(tmp_path, "shop.py", "begin")
    assert python(tmp_path, "shop.py", "finish") == "in cash\n"


@pytest.mark.parametrize("folder", ["checkout", "site-packages"])
def test_a_node_runs_the_tasks_of_a_lazily_imported_module(folder: str, tmp_path: Path) -> None:
    write(
        tmp_path / folder / "shop",
        __init__="import coterie\napp = coterie.App('shop')\nlazy from . import orders",
        orders="lazy from .mail import send",
        mail="from . import app\n@app.task\ndef send() -> None: print('sent')",
    )
    path = f"import sys; sys.path.append({folder!r})"
    python(tmp_path, "-c", f"{path}; from shop.mail import send; send.sync.start()")
    node = f"""
        {path}
        from coterie.testing import Cluster
        from shop import app
        with Cluster(app, nodes=1, engine="sqlite:///.coterie/shop.db").sync as cluster:
            cluster.run_until_idle()
    """
    assert python(tmp_path, "-c", dedent(node)) == "sent\n"


def test_the_review_reports_a_type_that_is_never_defined(tmp_path: Path) -> None:
    write(tmp_path, shop="import coterie\napp = coterie.App('shop')\n@app.task\ndef pack(order: Ordr): ...")
    command = [sys.executable, "-m", "coterie", "check", "shop.py"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode != 0
    assert "'Ordr'" in ran.stderr
