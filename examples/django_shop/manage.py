"""A shop in Django whose orders come to their end, whichever process dies.

python manage.py migrate
python manage.py coterie run      # a node
python manage.py runserver        # in another terminal
curl localhost:8000/orders -d sku=tea -d quantity=2
curl localhost:8000/orders/1/payment -d paid=yes
curl localhost:8000/orders/1

python manage.py test
python manage.py coterie sim      # under faults, with a database of its own
"""

import os

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    execute_from_command_line()
