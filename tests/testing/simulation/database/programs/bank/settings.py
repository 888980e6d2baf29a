INSTALLED_APPS = ["coterie.django", "bank"]
ROOT_URLCONF = "bank.views"
ALLOWED_HOSTS = ["*"]
SECRET_KEY = "only for tests"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "HOST": "production.example", "NAME": "bank"}
}
