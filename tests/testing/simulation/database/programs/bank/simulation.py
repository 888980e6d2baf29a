"""A Django project with five bugs that are common. The environment variable BUG switches one of them on."""

import random
import time

from django.core.management import call_command
from django.db.models import Count, F, Sum
from django.test import Client

from coterie.django import app
from coterie.testing import Simulation

from .models import Account, Coupon, Order, Payout


@Simulation(app).simulated_database
def schema(_url: str) -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    Account.objects.bulk_create([Account(), Account()])


@Simulation(app).workload(clients=3, pause_s=0.5)
def customer() -> None:
    Client().post(
        random.choice([f"/deposit/{random.randint(1, 2)}", "/order", f"/redeem/{int(time.time())}"])
    )


@Simulation(app).always
def balances_match_deposits() -> bool:
    return not Account.objects.annotate(sum=Sum("deposit__cents", default=0)).exclude(cents=F("sum"))


@Simulation(app).always
def a_coupon_is_used_once() -> bool:
    return not Coupon.objects.values("code").annotate(n=Count("id")).filter(n__gt=1)


@Simulation(app).always
def an_order_is_paid_once() -> bool:
    return not Payout.objects.values("order").annotate(n=Count("id")).filter(n__gt=1)


@Simulation(app).eventually(within_s=20)
def every_order_is_confirmed() -> bool:
    return not Order.objects.filter(is_confirmed=False).exists()
