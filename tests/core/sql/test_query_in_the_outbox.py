"""A query of a run that is still in the outbox answers at once, although no node runs."""

import asyncio
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.orm import Session

from coterie import App


async def test_a_query_answers_while_no_node_runs(tmp_path: Path) -> None:
    app = App("shop")
    progress = app.query("progress", int)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/own.db", poolclass=sa.NullPool)
    metadata = sa.MetaData()
    db = app.sqlalchemy(engine, metadata)
    metadata.create_all(engine)

    @app.workflow
    async def export() -> None: ...

    def start() -> None:
        with Session(engine) as session, session.begin():
            db.start(session, export.options(id="1"))

    async with app.connect(f"sqlite:///{tmp_path}/engine.db"):
        await asyncio.to_thread(start)
        async with asyncio.timeout(20):
            assert await export.handle("1").query(progress) is None
