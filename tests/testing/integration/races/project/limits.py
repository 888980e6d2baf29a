"""Races that need the last request before a limit, that only a mock shows, or that take two users."""

import os
import signal
import threading
from unittest.mock import Mock, patch

import flask
import pytest
from checks import URL
from flask_sqlalchemy import SQLAlchemy
from shop import Base, Order, Payment
from sqlalchemy import func, select, update

from coterie.testing import race

site = flask.Flask("limits")
site.config["SQLALCHEMY_DATABASE_URI"] = URL
db = SQLAlchemy(site)


@pytest.fixture
def client():
    with site.app_context():
        Base.metadata.drop_all(db.engine)
        Base.metadata.create_all(db.engine)
        db.session.add(Order())
        db.session.commit()
    return site.test_client()


def view(function):
    return site.post(f"/{function.__name__}", endpoint=f"limits.{function.__name__}")(function)


def outside(_purpose):
    raise NotImplementedError("the tests mock it")


charge = log = outside


def sell(status_at_the_limit, reference=None):
    if db.session.scalar(select(func.count(Payment.id))) >= 3:
        return "sold out", status_at_the_limit
    db.session.add(Payment(reference=reference))
    db.session.commit()
    return "sold"


@view
def faulty_limit():
    return sell(403)


@view
def faulty_limit_of_a_form():
    return sell(200)


@view
def cured_limit():
    db.session.get(Order, 1, with_for_update=True)
    return sell(403)


@pytest.mark.parametrize("name", ["faulty_limit", "faulty_limit_of_a_form", "cured_limit"])
def test_limit(client, name):
    assert [client.post(f"/{name}").text for _ in range(4)] == ["sold", "sold", "sold", "sold out"]


def pay(order):
    log("paying")
    if order.is_paid:
        log("paid already")
    else:
        charge(order.id)
        order.is_paid = True
    db.session.commit()
    return "paid"


@view
def warned_charge():
    return pay(db.session.get(Order, 1))


@view
def cured_charge():
    return pay(db.session.get(Order, 1, with_for_update=True))


@view
def cured_retry():
    """Only an overlap repeats the one mock, and calls the other at all."""
    while True:
        log("adding")
        total = db.session.scalar(select(Order.total))
        if db.session.execute(update(Order).where(Order.total == total).values(total=total + 1)).rowcount:
            db.session.commit()
            return "added"
        charge("for the conflict")


@pytest.mark.parametrize("name", ["warned_charge", "cured_charge", "cured_retry"])
def test_mocks(client, name):
    with patch("limits.charge"), patch("limits.log"):
        race(lambda: client.post(f"/{name}"))  # A mock fails no test.
        assert client.post(f"/{name}").status_code == 200


@view
def warned_without_names():
    return pay(db.session.get(Order, 1))


@pytest.mark.filterwarnings("error")
def test_mocks_without_names(client):
    with patch("limits.charge", Mock()), patch("limits.log", Mock()):
        race(lambda: client.post("/warned_without_names"))
        assert client.post("/warned_without_names").status_code == 200


@view
def warned_seat():
    if db.session.scalar(select(Payment).where(Payment.reference == "ada")):
        return "you have a seat", 409
    return sell(403, reference="ada")


@view
def warned_cancellation():
    """Its error has nothing to do with a constraint."""
    if not db.session.scalar(select(Order.is_paid)):
        assert db.session.execute(update(Order).where(~Order.is_paid).values(is_paid=True)).rowcount
        db.session.commit()
    return "cancelled"


@pytest.mark.parametrize("name", ["warned_seat", "warned_cancellation"])
def test_errors(client, name):
    assert client.post(f"/{name}").status_code == 200


def test_first_fork_is_stuck(client):
    forks = []
    os.register_at_fork(
        before=lambda: forks.append(None), after_in_child=lambda: len(forks) > 1 or threading.Event().wait()
    )
    assert client.post("/warned_seat").status_code == 200


@view
def hangs_without_a_timer():
    if os.getpid() != flask.request.json:
        signal.alarm(0)
        threading.Event().wait()
    return ""


def test_hangs(client):
    with patch("coterie.testing.races.search._FIRST_TIMEOUT_S", 1):
        assert client.post("/hangs_without_a_timer", json=os.getpid()).status_code == 200
    os.register_at_fork(after_in_child=threading.Event().wait)
    with patch("coterie.testing.races.forks._FORK_TIMEOUTS_S", [0.1] * 3):
        assert client.post("/warned_seat").status_code == 200
