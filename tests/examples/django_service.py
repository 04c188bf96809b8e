"""wsgi_service.py as a Django application, whose last values come from its database."""

import os
import threading
import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import close_old_connections, connection
from django.http import HttpResponse
from django.urls import path

from raftstore import Binding

RELEASE_S = float(os.environ["RELEASE_S"])

host = None  # The recipe sets it.
one_at_a_time = threading.Lock()


def last_value(_handle):
    close_old_connections()
    with one_at_a_time, connection.cursor() as cursor:
        time.sleep(RELEASE_S)
        cursor.execute("SELECT 'last'")
        return cursor.fetchone()[0].encode()


def health(_request):
    return HttpResponse(status=200 if host.is_ready else 503)


def login(_request, user):
    """Log the user in, and keep the session after the response."""
    host.login(user, binding=Binding("http", "tcp", "local"))
    return HttpResponse(f"process {os.getpid()} serves {user}\n")


urlpatterns = [path("", health), path("<user>", login)]

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["localhost"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
app = get_wsgi_application()
