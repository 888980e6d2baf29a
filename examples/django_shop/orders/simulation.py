"""What customers do, and what must hold, for `python manage.py coterie sim`."""

import random
import time

from django.db.models import Sum
from django.test import Client

from coterie.django import app
from coterie.testing import Simulation

from .models import Order, Parcel, Product

sim = Simulation(app)


@sim.workload(clients=3)
def customer() -> None:
    browser = Client(SERVER_NAME="localhost")
    order = browser.post("/orders", {"sku": "tea", "quantity": random.randint(1, 5)}).json()["order"]
    time.sleep(1)
    browser.post(f"/orders/{order}/payment", {"paid": random.choice(["yes", "yes", "no"])})


@sim.always
def no_tea_is_lost() -> None:
    taken = Order.objects.filter(status__in=("reserved", "shipped")).aggregate(sum=Sum("quantity", default=0))
    assert Product.objects.get().stock + taken["sum"] == 100


@sim.always
def each_shipped_order_has_one_parcel() -> None:
    shipped = Order.objects.filter(status="shipped").values_list("pk", flat=True)
    assert sorted(Parcel.objects.values_list("order", flat=True)) == sorted(shipped)


@sim.eventually(within_s=60)
def no_order_is_forgotten() -> None:
    assert not Order.objects.filter(status="new").exists()
