"""An application for WSGI servers, Celery and pools of processes. It counts in a file."""

import os
import time
from pathlib import Path

import django
from celery import Celery
from django.conf import settings
from django.db import connections

from lockring import Client

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database})
django.setup()
celery = Celery(broker=os.environ.get("BROKER"))

client = Client(os.environ["LOCKRING_ENDPOINTS"])
# A server can fork its workers after this.
with client.lock("migrations"):
    pass
lock = client.lock("counter", ttl=4)


def increment(seconds):
    """Computes for so long between reading and writing, without letting other greenlets run."""
    with lock:
        counter = Path("counter")
        end = time.monotonic() + seconds
        count = int(counter.read_text())
        time.sleep(0.01)
        while time.monotonic() < end:
            pass
        connections.create_connection("default").cursor().execute("SELECT 1")
        counter.with_suffix(".new").write_text(str(count + 1))
        counter.with_suffix(".new").rename(counter)


celery.task(name="increment")(increment)


def application(environment, respond):
    increment(float(environment["QUERY_STRING"]))
    respond("200 OK", [("content-length", "0")])
    return []
