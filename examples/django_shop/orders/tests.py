"""Run these with `python manage.py test`."""

from unittest.mock import patch

from django.test import TestCase

from coterie.django.testing import running_cluster

from .models import Parcel, Product


class CheckoutTests(TestCase):
    def setUp(self) -> None:
        self.cluster = self.enterContext(running_cluster())

    def order(self, quantity: int, paid: str) -> str:
        order = self.client.post("/orders", {"sku": "tea", "quantity": quantity}).json()["order"]
        self.cluster.run_until_idle()
        self.client.post(f"/orders/{order}/payment", {"paid": paid})
        self.cluster.run_until_idle()
        return str(self.client.get(f"/orders/{order}").json()["status"])

    def test_a_paid_order_is_shipped(self) -> None:
        with patch("orders.tasks.send_mail") as send_mail:
            assert self.order(2, "yes") == "shipped"
        send_mail.assert_called_once()
        assert (Product.objects.get().stock, Parcel.objects.count()) == (98, 1)

    def test_an_unpaid_order_returns_its_tea(self) -> None:
        assert self.order(2, "no") == "cancelled"
        assert (Product.objects.get().stock, Parcel.objects.count()) == (100, 0)

    def test_nobody_gets_more_than_there_is(self) -> None:
        assert self.order(101, "yes") == "sold out"
