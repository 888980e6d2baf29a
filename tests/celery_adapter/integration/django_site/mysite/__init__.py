"""A Django project with Celery, set up as Celery's own guide describes."""

from .celery import app as celery_app

__all__ = ["celery_app"]
