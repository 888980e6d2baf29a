"""The shop's own tables."""

from django.db import models


class Product(models.Model):
    sku = models.CharField(max_length=40, primary_key=True)
    stock = models.IntegerField()


class Order(models.Model):
    sku = models.CharField(max_length=40)
    quantity = models.PositiveIntegerField()
    status = models.CharField(max_length=20, default="new")


class Parcel(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
