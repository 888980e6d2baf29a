from django.db import models


class Order(models.Model):
    is_paid = models.BooleanField(default=False)
    stock = models.IntegerField(default=10)
    reserved = models.DecimalField(default=0, max_digits=6, decimal_places=2)
    details = models.JSONField(default=dict)
    scan = models.BinaryField(default=b"%s\0")

    def save(self, *args, **kwargs):
        super().save(*args, **kwargs)


class Payment(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)


class Subscriber(models.Model):
    address = models.TextField()
    handle = models.TextField(unique=True, null=True)
