from django.db import models
from django.db.models.functions import Now


class Account(models.Model):
    cents = models.IntegerField(default=0)


class Deposit(models.Model):
    account = models.ForeignKey(Account, models.CASCADE)
    cents = models.IntegerField()
    at = models.DateTimeField(db_default=Now())


class Order(models.Model):
    is_confirmed = models.BooleanField(default=False)


class Payout(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)


class Coupon(models.Model):
    code = models.CharField(max_length=20)
