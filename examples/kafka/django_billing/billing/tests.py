"""Run these with `python manage.py test`. They touch no broker."""

from django.test import TestCase

from coterie.django.testing import running_cluster

from .models import Invoice
from .tasks import Cancelled, Invoiced, Placed, invoices, orders


class BillingTests(TestCase):
    def test_a_cancelled_order_is_charged_and_refunded(self) -> None:
        cluster = self.enterContext(running_cluster())
        cluster.feed(orders, Placed("A1", cents=900), key="A1")
        cluster.feed(orders, Cancelled("A1", refund_cents=700), key="A1")
        cluster.run_until_idle()

        charge = Invoice.objects.get(cents=900)
        refund = Invoice.objects.get(cents=-700)
        expected = [Invoiced(charge.pk, "A1", 900), Invoiced(refund.pk, "A1", -700)]
        assert cluster.published(invoices) == expected
