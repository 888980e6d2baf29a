"""The tables have no unique constraint that would hide a repeated transaction."""

from django.db import models


class Delivery(models.Model):
    parcel = models.TextField()


class Receipt(models.Model):
    number = models.TextField()
