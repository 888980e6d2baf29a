"""What happens to an order. None of these functions has to check whether it has run before."""

from django.core.mail import send_mail
from django.db.models import F

from coterie import receive, step
from coterie.django import app, db

from .models import Order, Parcel, Product

paid = app.signal("paid", bool)


@app.error
class NotPaid(Exception):
    """The payment was refused."""


@db.transaction(idle_s=2)  # A node that freezes in here blocks the product for no longer than this.
def reserve(order_id: int) -> bool:
    order = Order.objects.get(pk=order_id)
    enough = Product.objects.filter(sku=order.sku, stock__gte=order.quantity)
    is_reserved = bool(enough.update(stock=F("stock") - order.quantity))
    order.status = "reserved" if is_reserved else "sold out"
    order.save()
    return is_reserved


@db.transaction(idle_s=2)
def release(order_id: int) -> None:
    order = Order.objects.get(pk=order_id)
    if order.status == "reserved":
        Product.objects.filter(sku=order.sku).update(stock=F("stock") + order.quantity)
        order.status = "cancelled"
        order.save()


@db.transaction(idle_s=2)
def ship(order_id: int) -> None:
    Parcel.objects.create(order_id=order_id)
    Order.objects.filter(pk=order_id).update(status="shipped")
    db.start(tell_warehouse, order_id)


@app.task
def tell_warehouse(order_id: int) -> None:
    send_mail(f"Order {order_id}", "Please pack it.", "shop@example.com", ["warehouse@example.com"])


@app.workflow
async def checkout(order_id: int) -> None:
    if await step(reserve, order_id, undo=release):
        if not await receive(paid, timeout_s=3600):
            raise NotPaid
        await step(ship, order_id)
