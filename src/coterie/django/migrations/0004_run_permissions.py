"""Adds the permissions to delete runs and to read their arguments. No table changes."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = (("coterie", "0003_engine"),)
    operations = (
        migrations.AlterModelOptions(
            "Run",
            {
                "default_permissions": ("view", "change", "delete"),
                "permissions": (("view_run_arguments", "Can view and search the arguments of runs"),),
            },
        ),
    )
