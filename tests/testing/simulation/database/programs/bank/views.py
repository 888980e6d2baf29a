from concurrent.futures import ThreadPoolExecutor

from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

from coterie.django import db

from .models import Account, Coupon, Deposit, Order
from .tasks import BUG, confirm


@transaction.atomic
def deposit(_request, number):
    accounts = Account.objects if BUG == "lost_update" else Account.objects.select_for_update()
    account = accounts.get(id=number)
    account.cents += 5
    account.save()
    Deposit.objects.create(account=account, cents=5)
    return HttpResponse()


@transaction.atomic
def order(_request):
    made = Order.objects.create()
    if BUG == "before_commit":  # On the view's own thread, the start would join the transaction.
        with ThreadPoolExecutor(1) as thread:
            thread.submit(confirm.sync.start, made.id).result()
    elif BUG == "on_commit":
        transaction.on_commit(lambda: confirm.sync.start(made.id))
    else:
        db.start(confirm, made.id)
    return HttpResponse()


@transaction.atomic
def redeem(_request, code):
    if BUG != "check_then_insert":
        connection.cursor().execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [code])
    if not Coupon.objects.filter(code=code).exists():
        Coupon.objects.create(code=code)
    return HttpResponse()


urlpatterns = [path("deposit/<int:number>", deposit), path("order", order), path("redeem/<code>", redeem)]
