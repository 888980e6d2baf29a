"""Adds the proxy models for Django's admin. No table changes."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = (("coterie", "0001_initial"),)
    operations = tuple(
        migrations.CreateModel(
            name, [], options={"proxy": True, "default_permissions": permissions}, bases=("coterie.outbox",)
        )
        for name, permissions in (("Run", ("view", "change")), ("Schedule", ("view",)))
    )
