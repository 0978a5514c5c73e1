"""The database of the tests in this folder, with the SQL file of `docs/guides/sql`.

Run a test as `python tests/level2/stores/FILE.py postgresql|mariadb|mysql PORT [TEST…]`. It deletes
the data of that server.
"""

import re
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import django
import psycopg
import pymysql
from django.conf import settings
from lockring import Lease

ROOT = Path(__file__).parents[3]
KIND = sys.argv[1]
PORT = int(sys.argv[2])
IS_POSTGRESQL = KIND == "postgresql"
USER, NAME = ("postgres", "postgres") if IS_POSTGRESQL else ("root", "shop")
CALL = "SELECT" if IS_POSTGRESQL else "CALL"
ADDRESS = f"://{USER}@127.0.0.1:{PORT}/{NAME}"
URL = f"postgresql+psycopg{ADDRESS}" if IS_POSTGRESQL else f"mysql+pymysql{ADDRESS}?ssl_disabled=1"
ASYNC_URL = f"{KIND}+{'asyncpg' if IS_POSTGRESQL else 'aiomysql'}{ADDRESS}"
PAGE = (ROOT / "docs/guides/fencing-sql.md").read_text()
# Parts of error messages.
LATER_HOLDER = "a later holder"
NOT_ENTERED = r"with (SELECT|CALL) lockring.enter|has not entered"
STALE_SNAPSHOT = "could not serialize|Record has changed|after the snapshot"
TIMEOUT_SECONDS = 60

only_postgresql = unittest.skipUnless(IS_POSTGRESQL, "only for PostgreSQL")
only_mariadb = unittest.skipUnless(KIND == "mariadb", "only for MariaDB")
only_mysql = unittest.skipUnless(KIND == "mysql", "only for MySQL")
only_innodb = unittest.skipIf(IS_POSTGRESQL, "only for MariaDB and MySQL")


class Connection:
    """Commits each statement, except after `BEGIN`."""

    def __init__(self):
        options = {"host": "127.0.0.1", "port": PORT, "user": USER, "autocommit": True}
        if IS_POSTGRESQL:
            self.driver = psycopg.connect(**options)
        else:
            options["client_flag"] = pymysql.constants.CLIENT.MULTI_STATEMENTS
            self.driver = pymysql.connect(database=NAME, ssl_disabled=True, **options)

    def run(self, *statements):
        """Returns the first value of the result of the last statement."""
        for statement in statements:
            with self.driver.cursor() as cursor:
                cursor.execute(statement)
                row = cursor.fetchone() if cursor.description else None
        return row and row[0]


def enter(name, fence):
    return f"{CALL} lockring.enter('{name}', {fence})"


def protect(table):
    if KIND == "mysql":
        triggers = "".join(re.findall("CREATE TRIGGER [^;]*;", PAGE))
        return re.sub("invoices(?!/)", table, triggers)
    table = table if IS_POSTGRESQL else f"{NAME}.{table}"
    return f"{CALL} lockring.protect('{table}', 'invoices/')"


def lock(fence, *names, mode="exclusive", is_valid=True):
    """What the modules use of a lease."""
    lease = Mock(Lease, is_valid=lambda: is_valid, _acquisition=Mock(options=Mock(mode=mode)))
    lease.name = "invoices/7"
    lease.fences = dict.fromkeys(names or ["invoices/7"], fence)
    return lease


def configure_django(default, **others):
    """Has the aliases `default`, with these further options, and `other`."""
    pymysql.install_as_MySQLdb()
    database = {
        "ENGINE": f"django.db.backends.{'postgresql' if IS_POSTGRESQL else 'mysql'}",
        "HOST": "127.0.0.1",
        "PORT": PORT,
        "USER": USER,
        "NAME": NAME,
        "OPTIONS": {} if IS_POSTGRESQL else {"ssl_disabled": True},
    }
    databases = {"default": database | default, "other": database}
    settings.configure(DATABASES=databases, SECRET_KEY="test", **others)
    django.setup()


def example(text, **names):
    """Runs the program of the page that contains this text, and returns its variables."""
    [program] = [p for p in re.findall(r"```python\n(.*?)```", PAGE, re.S) if text in p]
    names["client"] = SimpleNamespace(lock=lambda name, timeout: nullcontext(lock(34, name)))
    exec(program, names)
    return names


class Case(unittest.TestCase):
    """Begins with the protected invoices 0 to 9, whose totals are 0, and without fences."""

    def setUp(self):
        self.db = self.connect()
        rows = ", ".join(f"({id}, 0)" for id in range(10))
        self.db.run("BEGIN", enter("invoices/", 2**62), "DELETE FROM invoices")
        self.db.run(f"INSERT INTO invoices VALUES {rows}", "DELETE FROM lockring.fences")
        self.db.run("UPDATE lockring.pruned SET fence = 0", "COMMIT")

    def connect(self):
        connection = Connection()
        self.addCleanup(connection.driver.close)
        return connection

    def total(self, id=7):
        return self.db.run(f"SELECT total FROM invoices WHERE id = {id}")

    def refused(self, message):
        return self.assertRaisesRegex(Exception, message)

    def start_blocked(self, work):
        """Starts `work` in a thread, and returns its future when it waits in the database."""
        waiting = {
            "postgresql": "SELECT count(*) FROM pg_locks WHERE NOT granted",
            "mariadb": "SELECT variable_value + 0 FROM information_schema.global_status"
            " WHERE variable_name = 'innodb_row_lock_current_waits'",
            "mysql": "SELECT count(*) FROM performance_schema.data_lock_waits",
        }[KIND]
        future = ThreadPoolExecutor(1).submit(work)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self.db.run(waiting):
            self.assertFalse(future.done(), "it has not waited")
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)
        return future


def install(before: str = "", after: str = "") -> None:
    """Runs the SQL file between the statements `before` and `after`."""
    sql = before + (ROOT / f"docs/guides/sql/{KIND}.sql").read_text() + after
    if IS_POSTGRESQL:
        db = Connection()
        with db.driver:
            db.run(sql)
    else:
        client = [KIND, "--no-defaults", "--host=127.0.0.1", f"--port={PORT}", "--user=root"]
        subprocess.run(client, input=sql, text=True, check=True)


def main():
    if IS_POSTGRESQL:
        install("DROP SCHEMA IF EXISTS lockring, public CASCADE; CREATE SCHEMA public;")
    else:
        drop = "SET foreign_key_checks = 0; DROP DATABASE IF EXISTS lockring"
        install(f"{drop}; DROP DATABASE IF EXISTS {NAME}; CREATE DATABASE {NAME};\n")
    db = Connection()
    db.run("CREATE TABLE invoices (id int PRIMARY KEY, total int NOT NULL)", protect("invoices"))
    db.driver.close()
    unittest.main(argv=[sys.argv[0], *sys.argv[3:]])
