"""The project for gunicorn. With `--preload`, it has used the engine and the database before the fork."""

import os

from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()

from django.http import JsonResponse  # noqa: E402
from django.urls import path  # noqa: E402
from orders import views  # noqa: E402

from coterie.django import db  # noqa: E402

from . import tasks  # noqa: E402

tasks.note.sync.start("preloaded")


def run(_request, name):
    return JsonResponse({"pid": os.getpid(), "result": db.start(getattr(tasks, name), name).sync.result()})


views.urlpatterns.append(path("run/<name>", run))
