"""A Celery task whose transaction commits exactly once."""

from celery import shared_task
from django.db.models import F

from coterie.django import db

from .models import Member


@shared_task
@db.transaction
def add_bonus(name: str) -> None:
    Member.objects.filter(name=name).update(credits=F("credits") + 10)
