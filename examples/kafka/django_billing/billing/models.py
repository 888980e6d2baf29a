"""The service's own table."""

from django.db import models


class Invoice(models.Model):
    """What a customer owes. A refund has a negative amount."""

    order_id = models.CharField(max_length=50)
    cents = models.IntegerField()
