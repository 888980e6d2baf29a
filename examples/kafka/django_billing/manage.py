"""Turns the orders in a company's Kafka into invoices, with Django. ../README.md lists the variables.

python manage.py migrate
python manage.py coterie run    # a node
python manage.py test           # needs no broker
"""

import os

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    execute_from_command_line()
