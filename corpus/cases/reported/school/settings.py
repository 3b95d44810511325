SECRET_KEY = "for this machine only"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "school.urls"
INSTALLED_APPS = ["school"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "courses",
        "USER": "postgres",
        "HOST": "127.0.0.1",
        "PORT": 8003,
        "CONN_MAX_AGE": 600,
    }
}
