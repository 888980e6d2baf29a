"""Adds the table that records which engine drains the outbox."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("coterie", "0002_admin"),)
    operations = (
        migrations.CreateModel(
            "Engine",
            [
                ("source", models.CharField(max_length=150, primary_key=True, serialize=False)),
                ("engine_id", models.CharField(max_length=150)),
                ("url", models.TextField(null=True)),
            ],
            options={"default_permissions": ()},
        ),
    )
