"""The settings and models of the Django programs."""

import os

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import models

DATABASE = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": "postgres",
    "USER": "shop",
    "PASSWORD": "shop",
    "HOST": os.environ.get("DB_HOST", "127.0.0.1"),
    "PORT": os.environ.get("DB_PORT", "8003"),
    "CONN_MAX_AGE": 600,
    "OPTIONS": {"sslmode": "prefer"},
}
settings.configure(
    ALLOWED_HOSTS=["*"], ROOT_URLCONF=os.environ["VIEWS"], DATABASES={"default": DATABASE}
)
django.setup()


class Author(models.Model):
    name = models.TextField()

    class Meta:
        app_label, db_table = "shop", "author"


class Book(models.Model):
    title = models.TextField()
    author = models.ForeignKey(Author, models.CASCADE)
    copies = models.IntegerField()

    class Meta:
        app_label, db_table = "shop", "book"


class Event(models.Model):
    book = models.ForeignKey(Book, models.CASCADE)
    note = models.TextField()

    class Meta:
        app_label, db_table = "shop", "event"


application = get_wsgi_application()
