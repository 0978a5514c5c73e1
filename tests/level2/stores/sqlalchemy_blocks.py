"""`lockring.sqlalchemy` with a real database."""

import asyncio
from contextlib import contextmanager

from blocks import WRITE, Blocks, Transactions
from database import IS_POSTGRESQL, NAME, NOT_ENTERED, PORT, USER, Case, example, lock, main
from lockring.sqlalchemy import fenced
from sqlalchemy import create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

ADDRESS = f"://{USER}@127.0.0.1:{PORT}/{NAME}"
URL = f"postgresql+psycopg{ADDRESS}" if IS_POSTGRESQL else f"mysql+pymysql{ADDRESS}?ssl_disabled=1"
ASYNC_URL = ("postgresql+asyncpg" if IS_POSTGRESQL else "mariadb+aiomysql") + ADDRESS


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]


class Engines(Blocks):
    options = {}

    def setUp(self):
        super().setUp()
        self.engine = create_engine(URL, **self.options)
        self.addCleanup(self.engine.dispose)
        self.async_engine = create_async_engine(ASYNC_URL, **self.options)

    def fenced(self, lock):
        return fenced(self.engine, lock)

    def fenced_async(self, lock):
        return fenced(self.async_engine, lock)

    def add(self, id):
        with Session(self.engine) as session:
            session.get(Invoice, id).total += 1
            session.commit()

    async def add_async(self, id):
        async with AsyncSession(self.async_engine) as session:
            (await session.get(Invoice, id)).total += 1
            await session.commit()

    def run_async(self, coroutine):
        async def run():
            try:
                return await coroutine
            finally:
                await self.async_engine.dispose()

        return asyncio.run(run())

    def close_thread(self):
        pass

    @contextmanager
    def transaction(self):
        with self.engine.begin() as connection:
            yield connection.exec_driver_sql, connection.begin_nested

    def test_example_of_the_page_works(self):
        example("lockring.sqlalchemy", engine=self.engine, Invoice=Invoice, Session=Session)
        self.assertEqual(self.total(), 100)

    def test_each_kind_of_execution_enters(self):
        insert = text("INSERT INTO invoices VALUES (:id, 1)")
        with self.fenced(lock(33)), self.engine.connect() as connection:
            connection.execute(insert, [{"id": 20}, {"id": 21}])
            connection.commit()
            connection.execution_options(no_parameters=True).exec_driver_sql(WRITE)
            connection.commit()
        self.assertEqual(self.db.run("SELECT sum(total) FROM invoices"), 3)

    def test_block_is_for_one_engine(self):
        other = create_engine(URL)
        self.addCleanup(other.dispose)
        with self.fenced(lock(33)):
            with self.refused(NOT_ENTERED), other.begin() as connection:
                connection.exec_driver_sql(WRITE)
            with self.engine.execution_options(isolation_level="AUTOCOMMIT").connect() as derived:
                derived.exec_driver_sql(WRITE)
        self.assertEqual(self.total(), 1)

    def test_task_can_use_an_engine_that_blocks(self):
        async def work():
            async with self.fenced(lock(33)):
                await asyncio.to_thread(self.add, 7)

        self.run_async(work())
        self.assertEqual(self.total(), 1)


class Default(Engines, Transactions, Case):
    def test_rows_can_be_streamed(self):
        with self.fenced(lock(33)), Session(self.engine) as session:
            invoices = session.scalars(select(Invoice).execution_options(yield_per=2))
            self.assertEqual(len(list(invoices)), 10)


class Autocommit(Engines, Case):
    options = {"isolation_level": "AUTOCOMMIT"}

    def test_begin_in_sql_is_refused(self):
        with self.fenced(lock(33)), self.transaction() as (execute, _), self.refused("AUTOCOMMIT"):
            execute("BEGIN")


main()
