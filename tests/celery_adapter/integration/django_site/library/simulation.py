"""Each title is sent once, by the task that the variable TASK names, and has to be shelved once."""

import os
import uuid

from django.contrib.auth.models import Group, User
from django.db import transaction

from coterie.django import app
from coterie.testing import Simulation

from . import tasks

sim = Simulation(app)


@sim.workload(clients=2)
def reader() -> None:
    with transaction.atomic():
        getattr(tasks, os.environ["TASK"]).delay(User.objects.create(username=uuid.uuid4().hex).username)


@sim.always
def no_book_is_doubled() -> None:
    assert not Group.objects.filter(name__endswith=" 2").exists()


@sim.eventually(within_s=60)
def no_book_is_lost() -> None:
    assert Group.objects.count() >= User.objects.count()
