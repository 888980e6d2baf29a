"""Creates the table of members."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            name="Member",
            fields=[
                ("name", models.TextField(primary_key=True, serialize=False)),
                ("credits", models.IntegerField(default=0)),
            ],
        ),
    )
