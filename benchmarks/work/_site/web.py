"""The web process. For each input line `KIND COUNT`, a request inserts a row and sends that many tasks."""

import os
import sys

import django
from django.core.management import call_command
from django.db import connection, transaction


def serve() -> None:
    """Print a line when the tables exist, and one after each request."""
    django.setup()
    from .tasks import SENDERS

    call_command("migrate", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE orders (id bigserial PRIMARY KEY)")
    os.write(1, b"ready\n")
    for line in sys.stdin:
        kind, count = line.split()
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO orders DEFAULT VALUES")
            SENDERS[kind](int(count))
        os.write(1, b"committed\n")


if __name__ == "__main__":
    serve()
