"""What the settings of both apps have in common. Nothing here names an engine or tunes Coterie."""

import json
import os

SECRET_KEY = "only for a test"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": json.loads(os.environ["DATABASE"])}
