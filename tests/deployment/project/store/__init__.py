"""A Django project with Celery, and with the two settings from the README."""

from .celery import app as celery_app

__all__ = ["celery_app"]
