"""Makes `migrate --check` and `--plan` include the engine. Those options send no `pre_migrate` signal."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.management import BaseCommand, find_commands, load_command_class

from ...upgrading import pending_in_engine


def _overridden_command() -> type[BaseCommand]:
    """Return the `migrate` that the project would have without this one. Another app may provide it."""
    configs = list(apps.get_app_configs())
    for config in configs[configs.index(apps.get_app_config("coterie")) + 1 :]:
        if "migrate" in find_commands(str(Path(config.path, "management"))):
            return type(load_command_class(config.name, "migrate"))
    return type(load_command_class("django.core", "migrate"))


if TYPE_CHECKING:
    _Migrate = BaseCommand
else:
    _Migrate = _overridden_command()


class Command(_Migrate):
    def handle(self, *args: Any, **options: Any) -> str | None:
        output = super().handle(*args, **options)
        is_check = options.get("check_unapplied")
        if not (is_check or options.get("plan")):
            return output
        pending = pending_in_engine(options["database"])
        if pending:
            self.stdout.write(f"Coterie's engine has pending migrations: {'; '.join(pending)}")
        if pending and is_check:
            sys.exit(1)
        return output
