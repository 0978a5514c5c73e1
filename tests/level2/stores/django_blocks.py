"""`lockring.django` with a real database."""

import asyncio
from contextlib import contextmanager

import django
import pymysql
from asgiref.sync import sync_to_async
from blocks import Blocks, Transactions
from database import IS_POSTGRESQL, NAME, NOT_ENTERED, PORT, USER, Case, example, lock, main
from django.conf import settings
from django.db import connection, connections, models, transaction
from lockring.django import fenced

pymysql.install_as_MySQLdb()
database = {
    "ENGINE": f"django.db.backends.{'postgresql' if IS_POSTGRESQL else 'mysql'}",
    "HOST": "127.0.0.1",
    "PORT": PORT,
    "USER": USER,
    "NAME": NAME,
    "OPTIONS": {} if IS_POSTGRESQL else {"ssl_disabled": True},
}
settings.configure(DATABASES={"default": database, "other": dict(database)})
django.setup()


class Invoice(models.Model):
    total = models.IntegerField()

    class Meta:
        app_label = "shop"
        db_table = "invoices"


class Django(Blocks, Transactions, Case):
    fenced = fenced_async = fenced
    close_thread = tearDown = staticmethod(connections.close_all)

    def add(self, id):
        invoice = Invoice.objects.get(id=id)
        invoice.total += 1
        invoice.save()

    async def add_async(self, id):
        invoice = await Invoice.objects.aget(id=id)
        invoice.total += 1
        await invoice.asave()

    def run_async(self, coroutine):
        try:
            return asyncio.run(coroutine)
        finally:
            asyncio.run(sync_to_async(connections.close_all)())

    @contextmanager
    def transaction(self):
        with transaction.atomic(), connection.cursor() as cursor:
            yield lambda sql: (cursor.execute(sql), cursor)[1], transaction.atomic

    def test_example_of_the_page_works(self):
        example("lockring.django", Invoice=Invoice)
        self.assertEqual(self.total(), 100)

    def test_block_is_for_one_database(self):
        with fenced(lock(33), using="other"):
            Invoice.objects.using("other").update(total=1)
            with self.refused(NOT_ENTERED):
                self.add(7)
        self.assertEqual(self.total(), 1)

    def test_block_survives_a_new_connection(self):
        with fenced(lock(33)):
            connection.close()
            self.add(7)
            self.assertEqual(sum(invoice.total for invoice in Invoice.objects.iterator(2)), 1)

    def test_transactions_can_be_committed_by_hand(self):
        transaction.set_autocommit(False)
        with fenced(lock(33)):
            for end in [transaction.commit, transaction.rollback, transaction.commit]:
                with transaction.atomic():
                    self.add(7)
                end()
        self.assertEqual(self.total(), 2)

    def test_wrapper_of_the_application_is_removed_as_usual(self):
        with connection.execute_wrapper(lambda execute, *arguments: execute(*arguments)):
            connection.close()
            with fenced(lock(33)):
                self.add(7)
        self.assertEqual([f.__module__ for f in connection.execute_wrappers], ["lockring.django"])

    def test_begin_in_sql_is_refused(self):
        with fenced(lock(33)), connection.cursor() as cursor, self.refused("atomic"):
            cursor.execute("BEGIN")


main()
