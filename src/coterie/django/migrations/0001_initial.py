"""Creates Coterie's two tables."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            "Step",
            [
                ("step_key", models.CharField(max_length=150, primary_key=True, serialize=False)),
                ("source", models.CharField(max_length=150)),
                ("owner", models.TextField(null=True)),
                ("result", models.BinaryField(null=True)),
                ("failure", models.BinaryField(null=True)),
                ("check_at", models.BigIntegerField(db_index=True)),
            ],
            options={"default_permissions": ()},
        ),
        migrations.CreateModel(
            "Outbox",
            [
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("source", models.CharField(max_length=150)),
                ("token", models.CharField(max_length=150)),
                ("lane", models.CharField(max_length=150)),
                ("subject", models.TextField(null=True)),
                ("body", models.BinaryField(null=True)),
                ("error", models.TextField(null=True)),
                ("retry_at", models.BigIntegerField(db_index=True)),
            ],
            options={"default_permissions": ()},
        ),
    )
