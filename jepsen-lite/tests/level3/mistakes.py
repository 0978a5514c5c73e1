"""usage: mistakes.py DATABASE MISTAKE

A service that adds 1 to a total under a lock, and makes this mistake. See lost_data.rs.
"""

import contextlib
import os
import sys
import time

import psycopg
from lockring import Client, Error

URL, MISTAKE = sys.argv[1:]
LOCK = "invoices/" + (os.environ["LOCKRING_COPY"] if MISTAKE == "other-lock" else "7")
client = Client(os.environ["LOCKRING_ENDPOINTS"])
database = psycopg.connect(URL, autocommit=True)


def enter(fence):
    database.execute("SELECT lockring.enter(%s, %s)", [LOCK, fence])


def read():
    return database.execute("SELECT total FROM invoices WHERE id = 7").fetchone()[0]


def write(fence, total):
    with database.transaction():
        enter(fence)
        update = "UPDATE invoices SET total = %s, writes = writes + 1 WHERE id = 7"
        database.execute(update, [total])


def add():
    total = read()
    try:
        with client.lock(LOCK, ttl=2) as lock:
            fence = lock.fence
            if MISTAKE != "enters-late":
                enter(fence)
            if MISTAKE != "reads-first":
                total = read()
            time.sleep(0.2 if MISTAKE == "enters-late" else 0.05)
            if MISTAKE != "releases-first":
                return write(fence, total + 1)
        time.sleep(0.02)
        write(fence, total + 1)
    except psycopg.Error:
        if MISTAKE == "repeats":
            with client.lock(LOCK, ttl=2) as lock:
                write(lock.fence, total + 1)


while True:
    with contextlib.suppress(Error, psycopg.Error):
        add()
