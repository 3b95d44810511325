from cms.settings.base import *  # noqa: F403

SECRET_KEY = "only-for-this-test"
ALLOWED_HOSTS = ["*"]
WAGTAIL_ENABLE_UPDATE_CHECK = False
