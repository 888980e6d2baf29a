"""The Celery project of `features.py` inside Django, with Coterie as its broker."""

import sys

import django
from django.core.management import call_command
from django.db import connection, transaction

from ._feature_celery import CASES, celery, take, work
from ._feature_protocol import Case, obey
from ._feature_values import dicts

if __name__ == "__main__":
    celery.conf.broker_url = "coterie://"
    django.setup()
    if sys.argv[1] == "work":
        call_command("migrate", verbosity=0)
        connection.close()
        work()
    else:
        obey(CASES | {"start in a transaction": Case(dicts, transaction.atomic(take.delay))})
