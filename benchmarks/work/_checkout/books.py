"""The SQLAlchemy sessions through which every shop with SQL reaches `books.sql`."""

import os
from dataclasses import asdict

from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session

from . import Order

_URL = make_url(os.environ["SHOP_DATABASE"]).set(drivername="postgresql+psycopg")
engine = create_engine(_URL, pool_size=12)


def commit(statement: str, order: Order) -> bool:
    """Run a statement in a transaction of its own, as Coterie and DBOS do for their steps."""
    with Session(engine) as session, session.begin():
        return bool(session.scalar(text(statement), asdict(order)))
