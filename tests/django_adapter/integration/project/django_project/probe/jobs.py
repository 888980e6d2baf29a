"""Tasks of `django.tasks`."""

import os
import signal
import sys

from django.tasks import task
from orders.models import Order


@task
def add(word, *, quantity=1):
    Order.objects.create(sku=word, quantity=quantity)
    return {"word": word, "large": 10**30}


@task(takes_context=True)
async def introspect(context):
    return [context.task_result.id, context.attempt, context.task_result.status, await Order.objects.acount()]


@task
def fail(how):
    Order.objects.create(sku=how, quantity=1)
    if how == "exit":
        sys.exit(3)
    return object() if how == "result" else {}["x" * 100_000]


@task(takes_context=True)
def crash_once(context):
    if context.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return context.attempt
