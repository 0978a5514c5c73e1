"""`fenced` in applications that are written like the tutorials of FastAPI, Flask and Django.

They use a real node. With SQLAlchemy, a query has begun a transaction before each block.
"""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Annotated

import django.test
from database import (
    ASYNC_URL,
    IS_POSTGRESQL,
    ROOT,
    TIMEOUT_SECONDS,
    URL,
    Case,
    configure_django,
    main,
)
from django.db import connections, models, transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from lockring.django import fenced as django_fenced
from lockring.sqlalchemy import fenced
from lockring.testing import Node
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Mapped, Session, mapped_column

REQUESTS = 8
CONNECTIONS = 2
OPTIONS = {
    "pool_size": CONNECTIONS,
    "max_overflow": 0,
    "pool_timeout": TIMEOUT_SECONDS,
    "isolation_level": "READ COMMITTED",
}
db = SQLAlchemy()
DATABASE = {"ATOMIC_REQUESTS": True}
# Django has no pool for the other databases.
if IS_POSTGRESQL:
    DATABASE["OPTIONS"] = {"pool": {"min_size": CONNECTIONS, "timeout": TIMEOUT_SECONDS}}
configure_django(DATABASE, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])


class Invoice(db.Model):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]


class DjangoInvoice(models.Model):
    total = models.IntegerField()

    class Meta:
        app_label = "shop"
        db_table = "invoices"


def lock(id):
    return node.client.lock(f"invoices/{id}", ttl=600, timeout=TIMEOUT_SECONDS)


def fastapi_app():
    engine = create_engine(URL, **OPTIONS)
    async_engine = create_async_engine(ASYNC_URL, **OPTIONS)
    sessions = async_sessionmaker(async_engine, expire_on_commit=False)
    pool_is_empty = threading.Barrier(CONNECTIONS, timeout=TIMEOUT_SECONDS)

    @asynccontextmanager
    async def lifespan(_):
        yield
        engine.dispose()
        await async_engine.dispose()

    app = FastAPI(lifespan=lifespan)

    def get_session():
        with Session(engine) as session:
            yield session

    async def get_async_session():
        async with sessions() as session:
            yield session

    def get_user(session: Annotated[Session, Depends(get_session)]):
        session.get(Invoice, 9)
        pool_is_empty.wait()

    @app.post("/threads/{id}", dependencies=[Depends(get_user)])
    def add(id: int, session: Annotated[Session, Depends(get_session)]):
        with lock(id) as lease, fenced(session, lease):
            invoice = session.get(Invoice, id)
            invoice.total += 1
            session.commit()
        session.refresh(invoice)
        return invoice.total

    @app.post("/tasks/{id}")
    async def add_async(id: int, session: Annotated[AsyncSession, Depends(get_async_session)]):
        invoice = await session.get(Invoice, id)
        async with lock(id) as lease, fenced(session, lease):
            await session.refresh(invoice)
            invoice.total += 1
            await session.commit()
        return invoice.total

    return app


def flask_app():
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=URL, SQLALCHEMY_ENGINE_OPTIONS=OPTIONS)
    db.init_app(app)

    @app.post("/<int:id>")
    def add(id):
        invoice = db.get_or_404(Invoice, id)
        with lock(id) as lease, fenced(db.session, lease):
            invoice.total += 1
            db.session.commit()
        return {"total": invoice.total}

    return app


def add_twice(request, id):
    # The request has its connection before it waits for the lock, as the page advises.
    get_object_or_404(DjangoInvoice, id=id)
    for _ in range(2):
        with lock(id) as lease, django_fenced(lease), transaction.atomic():
            invoice = DjangoInvoice.objects.get(id=id)
            invoice.total += 1
            invoice.save()
    return JsonResponse({"total": invoice.total})


@transaction.non_atomic_requests
def add_twice_without_transaction(request, id):
    return add_twice(request, id)


urlpatterns = [path("atomic/<int:id>", add_twice), path("<int:id>", add_twice_without_transaction)]


class Applications(Case):
    def assert_all_succeed(self, post, amount=1):
        """Sends requests at once: for different invoices, and then for the same."""
        for ids in [range(REQUESTS), [REQUESTS] * REQUESTS]:
            with ThreadPoolExecutor(REQUESTS) as threads:
                statuses = [response.status_code for response in threads.map(post, ids)]
            self.assertEqual(statuses, [200] * REQUESTS)
        totals = [self.total(id) for id in range(REQUESTS + 1)]
        self.assertEqual(totals, [amount] * REQUESTS + [amount * REQUESTS])

    def test_fastapi_has_more_threads_than_connections(self):
        with TestClient(fastapi_app()) as client:
            self.assert_all_succeed(lambda id: client.post(f"/threads/{id}"))

    def test_fastapi_has_more_tasks_than_connections(self):
        with TestClient(fastapi_app()) as client:
            self.assert_all_succeed(lambda id: client.post(f"/tasks/{id}"))

    def test_flask_has_more_requests_than_connections(self):
        app = flask_app()
        with app.app_context():
            self.addCleanup(db.engine.dispose)
        self.assert_all_succeed(lambda id: app.test_client().post(f"/{id}"))

    def test_django_requests_with_two_blocks_do_not_wait_for_each_other(self):
        def post(path):
            try:
                return django.test.Client().post(f"/{path}")
            finally:
                connections.close_all()

        if IS_POSTGRESQL:
            self.addCleanup(connections["default"].close_pool)
        with self.refused("non_atomic_requests"), self.assertLogs("django.request"):
            post("atomic/7")
        self.assert_all_succeed(post, amount=2)


with Node(os.environ.get("LOCKRING", ROOT / "target/debug/lockring")) as node:
    main()
