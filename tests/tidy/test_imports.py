"""A process that only starts tasks loads neither the operator's tools nor the worker."""

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

pytestmark = pytest.mark.ci

APP = """
    import coterie.types

    app = coterie.App("shop")
"""
DJANGO = """
    import django
    from django.conf import settings

    contrib = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
    settings.configure(
        COTERIE_APP="shop",
        INSTALLED_APPS=[*contrib, "coterie.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    )
    django.setup()

    from coterie.django import app, db
"""
TASK = """
    @app.task
    def greet(name: str) -> None: ...
"""
START_BLOCKING = """
    greet.sync.start("Ada").status()
"""
START_CONNECTED = """
    import asyncio

    async def main():
        async with app.connect():
            run = await greet.start("Ada")
            await run.status()

    asyncio.run(main())
"""
START_IN_DJANGO = """
    from django.db import connection, transaction
    from coterie.django.models import Outbox

    with connection.schema_editor() as editor:
        editor.create_model(Outbox)
    with transaction.atomic():
        db.start(greet, "Ada")
    assert Outbox.objects.count() == 1
"""
START_IN_SQLALCHEMY = """
    from sqlalchemy import MetaData, create_engine, text
    from sqlalchemy.orm import Session

    engine = create_engine("sqlite:///shop.db")
    metadata = MetaData()
    db = app.sqlalchemy(engine, metadata)
    metadata.create_all(engine)
    with Session(engine) as session:
        db.start(session, greet, "Ada")
        session.commit()
        assert session.scalar(text("SELECT count(*) FROM coterie_outbox")) == 1
"""
START_IN_CELERY = """
    from celery import Celery
    from coterie.celery import CeleryWorker

    celery_app = Celery("shop", broker="coterie://")

    @celery_app.task
    def greet(name): ...

    CeleryWorker(app, celery_app)
    greet.delay("Ada")
"""
SENDERS = {
    "sync": APP + TASK + START_BLOCKING,
    "connect": APP + TASK + START_CONNECTED,
    "django": DJANGO + TASK + START_IN_DJANGO,
    "sqlalchemy": APP + TASK + START_IN_SQLALCHEMY,
    "celery": APP + START_IN_CELERY,
}


def loaded_by(program: str, folder: Path) -> list[str]:
    """Run `program` in a new process, and return the names of the modules that it has loaded."""
    lines = ["import sys", "before = set(sys.modules)", dedent(program), "print(*set(sys.modules) - before)"]
    (folder / "web.py").write_text("\n".join(lines))
    environment = os.environ | {"COTERIE_ENGINE": f"sqlite:///{folder}/engine.db"}
    done = subprocess.run(
        [sys.executable, "web.py"], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return sorted(done.stdout.split())


@pytest.fixture(scope="module", params=SENDERS)
def loaded_by_sender(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    return loaded_by(SENDERS[request.param], tmp_path_factory.mktemp("sender"))


def test_a_sender_does_not_load_the_operators_tools(loaded_by_sender: list[str]) -> None:
    assert not [name for name in loaded_by_sender if name.startswith("coterie._ops")]


def test_a_sender_does_not_load_the_worker(loaded_by_sender: list[str]) -> None:
    assert not [name for name in loaded_by_sender if name.startswith("coterie._core.worker")]
