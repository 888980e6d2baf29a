"""Records the managers that keep Coterie's tables out of `dumpdata`. It runs no SQL."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("coterie", "0004_run_permissions"),)

    operations = tuple(
        migrations.AlterModelManagers(name, [("dumped", models.Manager())])
        for name in ("engine", "outbox", "run", "schedule", "step")
    )
