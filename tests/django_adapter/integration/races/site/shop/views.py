"""Pairs of faulty and cured views, and views that a trial must refuse."""

import os
import secrets
import socket
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

from celery import Celery
from django.contrib.auth.models import User
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.mail import send_mail
from django.db import connection, transaction
from django.db.models import F
from django.http import HttpResponse
from django.urls import path
from ninja import Router
from rest_framework.decorators import api_view

from .models import Order, Payment, Subscriber

celery = Celery("shop", broker="redis://127.0.0.1:9")
urlpatterns = []
FUNCTIONS = {}
VISITS = []
SOCKETS = []


def view(function):
    def respond(request):
        return HttpResponse(status=function() or 200)

    respond.__name__ = function.__name__
    urlpatterns.append(path(function.__name__, respond))
    FUNCTIONS[function.__name__] = function
    return function


def thank():
    send_mail("Thank you", "", "shop@example.org", ["ada@example.org"])


def take_one():
    order = Order.objects.get()
    order.stock -= 1
    order.save()


@celery.task
def faulty_task():
    take_one()


@celery.task
def cured_task():
    Order.objects.update(stock=F("stock") - 1)


@view
def faulty_payment():
    order = Order.objects.get()
    if not order.is_paid:
        Payment.objects.create(order=order)
        Order.objects.update(is_paid=True)


@view
@transaction.atomic(durable=True)
def cured_payment():
    order = Order.objects.select_for_update().get()
    if not order.is_paid:
        Payment.objects.create(order=order)
        Order.objects.update(is_paid=True)


@view
@transaction.atomic
def faulty_mail():
    if not Order.objects.get().is_paid:
        Order.objects.update(is_paid=True)
        transaction.on_commit(thank)


@view
@transaction.atomic
def cured_mail():
    if Order.objects.filter(is_paid=False).update(is_paid=True):
        transaction.on_commit(thank)


@view
def faulty_sending():
    if not Order.objects.get().is_paid:
        Order.objects.update(is_paid=True)
        transaction.on_commit(cured_task.delay)


@view
def faulty_signup():
    Subscriber.objects.update_or_create(address="ada@example.org")


@view
def cured_signup():
    Subscriber.objects.update_or_create(handle="ada")


@view
def warned_signup():
    if not Subscriber.objects.filter(handle="ada").exists():
        Subscriber.objects.create(handle="ada")


@view
def warned_unless_it_charges():
    if Order.objects.get().is_paid:
        return 409
    Order.objects.update(is_paid=True)
    return 200


@view
def faulty_raw_sql():
    with connection.cursor() as cursor:
        cursor.execute("select reserved from shop_order")
        cursor.execute("/* 'sold' */ update shop_order set reserved = %s", [cursor.fetchone()[0] + 1])


@view
def cured_optimistically():
    stock = Order.objects.get().stock
    if not Order.objects.filter(stock=stock).update(stock=stock - 1):
        return 409
    return 200


@view
def cured_by_the_cache():
    if not cache.add("lock", 1):
        return 200
    take_one()
    cache.delete("lock")
    return 200


@view
def cured_but_random():
    Order.objects.update(stock=secrets.randbelow(10**9))


def reserve(orders):
    subscriber = Subscriber.objects.create()
    order = orders.get()
    order.stock -= 1
    order.details["latest"] = f"subscriber {subscriber.pk}"
    order.save()


@view
@transaction.atomic
def faulty_after_an_insert():
    reserve(Order.objects)


@view
@transaction.atomic
def cured_after_an_insert():
    reserve(Order.objects.select_for_update())


@view
@transaction.atomic
def faulty_early_task():
    Subscriber.objects.create()
    cured_task.delay()


@view
@transaction.atomic
def cured_early_task():
    Subscriber.objects.create()
    transaction.on_commit(cured_task.delay)


@view
def faulty_upload():
    default_storage.save("scan.txt", ContentFile("scan"))
    take_one()


@view
def warned_form():
    if Order.objects.get().is_paid:
        return 200
    Order.objects.update(is_paid=True)
    return 302


@transaction.atomic
def redeem(handle, orders):
    Subscriber.objects.select_for_update().get(handle=handle)
    if not orders.get().is_paid:
        Order.objects.update(is_paid=True)
        thank()


def annotate(key):
    order = Order.objects.get()
    order.details[key] = True
    order.save()


@view
def leaves_traces():
    VISITS.append(1)
    folder = Path(os.environ["UPLOADS"])
    (folder / "old").unlink(missing_ok=True)
    with (folder / "log").open("a") as log:
        log.write("x")
    Subscriber.objects.create()


@view
def escapes_by_subprocess():
    with suppress(BaseException):
        subprocess.run("echo subprocess >> escaped", shell=True, check=True)


@view
def escapes_by_file():
    with Path("escaped").open("a") as file:
        file.write("file\n")


@view
def escapes_by_connecting():
    with suppress(OSError):
        socket.create_connection(("127.0.0.1", 9))


@view
def escapes_by_open_socket():
    SOCKETS[0].sendall(b"x")


@view
def escapes_by_crashing():
    Subscriber.objects.create()
    if Subscriber.objects.count() > 1:
        os._exit(3)


_lock = threading.Lock()


@view
def hangs():
    with _lock:
        take_one()


def faulty_webhook(request):
    if request.POST["event"] == "paid":
        faulty_payment()
    if request.POST["event"] == "joined" and not Subscriber.objects.exists():
        Subscriber.objects.create()
    return HttpResponse()


router = Router()


@router.post("/take")
def faulty_ninja(request):
    take_one()


def faulty_middleware(get_response):
    def middleware(request):
        take_one()
        return get_response(request)

    return middleware


@api_view(["POST"])
def faulty_api(request):
    if not request.user.is_staff and request.data["promote"]:
        User.objects.update(is_staff=True)
        thank()
    return HttpResponse()


async def faulty_async(request):
    order = await Order.objects.aget()
    await Order.objects.aupdate(stock=order.stock - int(request.POST["count"]))
    return HttpResponse()


urlpatterns += [path("api", faulty_api), path("async", faulty_async), path("webhook", faulty_webhook)]
