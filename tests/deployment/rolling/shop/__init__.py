"""A Django project with Celery, which both releases can run."""

from celery import Celery

celery = Celery("shop")
celery.config_from_object("django.conf:settings", namespace="CELERY")
celery.autodiscover_tasks()
