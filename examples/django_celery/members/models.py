"""The project's only table."""

from django.db import models


class Member(models.Model):
    name = models.TextField(primary_key=True)
    credits = models.IntegerField(default=0)
