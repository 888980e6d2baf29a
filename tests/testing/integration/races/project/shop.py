"""Pairs of faulty and cured views on SQLAlchemy, for Flask and for FastAPI."""

from celery import Celery
from sqlalchemy import JSON, ForeignKey, select, text, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

celery = Celery("shop", task_always_eager=True)
VIEWS = {}


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "order"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int] = mapped_column(default=0)
    is_paid: Mapped[bool] = mapped_column(default=False)


class Payment(Base):
    __tablename__ = "payment"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int | None] = mapped_column(ForeignKey("order.id"))
    reference: Mapped[str | None] = mapped_column(unique=True)
    details = mapped_column(JSON, default={"card": "100%"})
    scan: Mapped[bytes] = mapped_column(default=b"%s\0")


@celery.task
def notify():
    pass


def view(function):
    VIEWS[function.__name__] = function
    return function


def pay(session, query):
    order = session.scalar(query)
    if not order.is_paid:
        order.is_paid = True
        session.add(Payment(order_id=order.id))
        session.commit()


@view
def faulty_payment(session):
    pay(session, select(Order))


@view
def cured_payment(session):
    pay(session, select(Order).with_for_update())


def add_up(session, *, locks):
    session.add(Payment())
    session.flush()
    session.get(Order, 1, with_for_update=locks).total += 5
    session.commit()


@view
def faulty_total(session):
    add_up(session, locks=None)


@view
def cured_total(session):
    add_up(session, locks=True)


@view
def faulty_raw_sql(session):
    total = session.scalar(text('SELECT total FROM "order"'))
    session.execute(text('UPDATE "order" SET total = :total'), {"total": total + 1})
    session.commit()


@view
def faulty_task(session):
    session.add(Payment())
    notify.delay()
    session.commit()


@view
def cured_task(session):
    session.execute(update(Order).values(total=Order.total + 1))
    session.commit()
    notify.delay()


@view
def warned_signup(session):
    if session.scalar(select(Payment)) is None:
        session.add(Payment(reference="ada"))
        session.commit()


@view
def cured_signup(session):
    try:
        warned_signup(session)
    except IntegrityError:
        session.rollback()
