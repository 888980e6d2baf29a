"""One view, which starts a task in a transaction."""

from django.db import transaction
from django.http import HttpResponse
from django.urls import path

from coterie.django import db

from . import tasks
from .models import Job


@transaction.atomic
def start(request, kind, job):
    Job.objects.create(name=job)
    if kind in tasks.CELERY:
        tasks.CELERY[kind].apply_async([job], task_id=job)
    else:
        db.start(tasks.NATIVE[kind].options(id=job), job)
    transaction.set_rollback("rollback" in request.GET)
    return HttpResponse()


urlpatterns = [path("<kind>/<job>", start)]
