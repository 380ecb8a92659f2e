"""The inventory service: Django."""

INSTALLED_APPS = ["coordlib.contrib.django", "shop.inventory"]
ROOT_URLCONF = "shop.inventory.views"
ALLOWED_HOSTS = ["127.0.0.1"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "inventory", "CONN_MAX_AGE": 60}}
MIDDLEWARE = ["coordlib.contrib.django.TransactionMiddleware"]
COORDLIB_HANDLE = "shop.inventory.coordination:cluster"
COORDLIB_PATHS = ["POST /reservations"]
