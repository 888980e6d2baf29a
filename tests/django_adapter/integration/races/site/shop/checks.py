"""The project's own tests. All of them pass, with or without the search for races."""

import os
import socket
import tempfile
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from django.contrib.auth.models import User
from django.test import TestCase, TransactionTestCase
from ninja.testing import TestClient
from rest_framework.test import APIClient

from coterie.errors import Unsupported
from coterie.testing import race

from . import views
from .models import Order, Payment, Subscriber


class WithOrder(TestCase):
    def setUp(self):
        Order.objects.create()


class Views(WithOrder):
    def test_rest_framework(self):
        client = APIClient()
        client.force_authenticate(User.objects.create())
        client.post("/api", {"promote": True}, format="json")
        assert User.objects.get().is_staff

    async def test_async_client(self):
        await self.async_client.post("/async", {"count": 3})
        assert (await Order.objects.aget()).stock == 7

    def test_middleware(self):
        with self.settings(MIDDLEWARE=["shop.views.faulty_middleware"]):
            self.client.put("/cured_signup")
            self.client.patch("/cured_signup")

    def test_tasks(self):
        views.faulty_task.apply()
        views.cured_task.apply()
        assert Order.objects.get().stock == 8

    def test_escapes(self):
        views.SOCKETS[:] = map(self.enterContext, socket.socketpair())
        for way in ("subprocess", "file", "connecting", "open_socket", "crashing"):
            self.client.post(f"/escapes_by_{way}")
        assert Path("escaped").read_text() == "subprocess\nfile\n"
        assert views.SOCKETS[1].recv(100) == b"x"

    def test_one_view_with_many_operations(self):
        for event in ["ping"] * 13 + ["paid", "joined"]:
            self.client.post("/webhook", {"event": event})

    def test_ninja(self):
        TestClient(views.router).post("/take")
        assert Order.objects.get().stock == 9


def posting_to(name):
    def test(self):
        with patch.object(views.cured_task, "delay") if "early" in name else nullcontext():
            assert self.client.post(f"/{name}").status_code == (302 if "form" in name else 200)

    return test


for name in views.FUNCTIONS:
    if name.startswith(("faulty", "cured", "warned")):
        setattr(Views, f"test_{name}", posting_to(name))


class Traces(TransactionTestCase):
    reset_sequences = True

    def test_trials_leave_none(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        os.environ["UPLOADS"] = str(folder)
        (folder / "old").write_text("kept")
        race(views.leaves_traces)
        assert (folder / "old").read_text() == "kept"
        with self.assertNumQueries(1):
            self.client.post("/leaves_traces")
        assert Subscriber.objects.get().pk == 1
        assert (folder / "log").read_text() == "x"
        assert views.VISITS == [1]


class Functions(WithOrder):
    def test_either_function_can_be_overtaken(self):
        for pair in [(views.take_one, views.cured_mail), (views.cured_mail, views.take_one)]:
            with pytest.raises(AssertionError, match=r"is_paid of row \d+: False, but True"):
                race(*pair)

    def test_only_one_function_may_win(self):
        with pytest.raises(AssertionError, match="both succeed"):
            race(lambda: views.warned_unless_it_charges() == 200)

    def test_json_is_compared(self):
        with pytest.raises(AssertionError, match="details of row"):
            race(partial(views.annotate, "gift"), partial(views.annotate, "urgent"))

    def test_a_lock_of_another_row_hides_no_race(self):
        Subscriber.objects.bulk_create(Subscriber(handle=each) for each in "ab")
        race(partial(views.redeem, "a", Order.objects))
        race(*(partial(views.redeem, each, Order.objects.select_for_update()) for each in "ab"))
        with pytest.raises(AssertionError, match="mail sent: 2, but 1"):
            race(*(partial(views.redeem, each, Order.objects) for each in "ab"))

    def test_either_serial_order_is_right(self):
        race(views.cured_payment, views.cured_mail)

    def test_a_deferred_foreign_key_is_checked_at_each_commit(self):
        race(lambda: Payment.objects.create(order=Order.objects.get()), lambda: Order.objects.all().delete())

    def test_functions_that_cannot_be_tried_do_not_pass(self):
        with pytest.raises(Unsupported, match="writes nothing and raises ZeroDivisionError"):
            race(views.take_one, lambda: 1 / 0)
        with pytest.raises(Unsupported, match="starts a subprocess"):
            race(views.escapes_by_subprocess)


class Hanging(WithOrder):
    test_hangs = posting_to("hangs")
