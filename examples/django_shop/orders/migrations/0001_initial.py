"""Creates the shop's tables, with some tea in stock."""

from typing import Any

from django.db import migrations, models


def stock_up(apps: Any, editor: Any) -> None:
    apps.get_model("orders", "Product").objects.using(editor.connection.alias).create(sku="tea", stock=100)


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            "Product",
            [
                ("sku", models.CharField(max_length=40, primary_key=True, serialize=False)),
                ("stock", models.IntegerField()),
            ],
        ),
        migrations.CreateModel(
            "Order",
            [
                ("id", models.BigAutoField("ID", auto_created=True, primary_key=True, serialize=False)),
                ("sku", models.CharField(max_length=40)),
                ("quantity", models.PositiveIntegerField()),
                ("status", models.CharField(max_length=20, default="new")),
            ],
        ),
        migrations.CreateModel(
            "Parcel",
            [
                ("id", models.BigAutoField("ID", auto_created=True, primary_key=True, serialize=False)),
                ("order", models.ForeignKey("orders.order", models.CASCADE)),
            ],
        ),
        migrations.RunPython(stock_up),
    )
