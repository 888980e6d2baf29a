"""Creates the table of invoices."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            "Invoice",
            [
                ("id", models.BigAutoField("ID", auto_created=True, primary_key=True, serialize=False)),
                ("order_id", models.CharField(max_length=50)),
                ("cents", models.IntegerField()),
            ],
        ),
    )
