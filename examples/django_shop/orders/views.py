"""The shop's views. None of them contacts the engine."""

from django.contrib import admin
from django.db import transaction
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from coterie.django import db

from .models import Order
from .tasks import checkout, paid


@require_POST
def place(request: HttpRequest) -> JsonResponse:
    with transaction.atomic():  # Both, or neither.
        order = Order.objects.create(sku=request.POST["sku"], quantity=int(request.POST["quantity"]))
        db.start(checkout.options(id=str(order.pk)), order.pk)
    return JsonResponse({"order": order.pk})


async def pay(request: HttpRequest, order_id: int) -> HttpResponse:
    if request.method != "POST":  # Before Django 5, `require_POST` cannot wrap an async view.
        return HttpResponseNotAllowed(["POST"])
    if not await Order.objects.filter(pk=order_id, status__in=("new", "reserved")).aexists():
        return JsonResponse({"error": "no such order waits for its payment"}, status=409)
    await db.asignal(checkout.handle(str(order_id)), paid, request.POST["paid"] == "yes", id="payment")
    return JsonResponse({})


def show(_request: HttpRequest, order_id: int) -> JsonResponse:
    return JsonResponse({"status": get_object_or_404(Order, pk=order_id).status})


urlpatterns = [
    path("admin/", admin.site.urls),
    path("orders", place),
    path("orders/<int:order_id>", show),
    path("orders/<int:order_id>/payment", pay),
]
