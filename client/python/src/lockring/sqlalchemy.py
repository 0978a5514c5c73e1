"""Lets PostgreSQL or MariaDB refuse the queries of a program that has lost its lock.

    from lockring.sqlalchemy import fenced

    with client.lock("invoices/7") as lock, fenced(engine, lock), Session(engine) as session:
        session.get(Invoice, 7).total += 100
        session.commit()

The database needs the SQL file of `docs/fences`. For SQLAlchemy 2.0.43 or newer.

The listeners are added once, on import, because SQLAlchemy cannot add or remove one while other
threads run queries. A context variable tells them the locks of the calling thread or task.
"""

import asyncio
import re
import weakref
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Iterator

from sqlalchemy import Engine, event

from ._errors import LockLost

__all__ = ["fenced"]

_VERBS = {"postgresql": "SELECT", "mysql": "CALL", "mariadb": "CALL"}
_PLACEHOLDERS = {"qmark": "?, ?", "numeric_dollar": "$1, $2"}
# These must be the first statement of a transaction, or work after it has failed.
_NEEDS_NO_LOCK = re.compile(r"\s*(SET|ROLLBACK|RELEASE)\b", re.IGNORECASE)
_BEGINS = re.compile(r"\s*(BEGIN|START)\b", re.IGNORECASE)

_Fences = set[tuple[str, int]]
_blocks: ContextVar[tuple["fenced", ...]] = ContextVar("lockring.sqlalchemy", default=())


class fenced:
    """A block, for `with` or `async with`, in which each transaction of `engine` enters the lock.

    The block itself enters the lock when it begins, so that no earlier holder can write after the
    first read. It raises `LockLost`, as do its queries, if the database knows a later holder.
    `engine` is an `Engine` or an `AsyncEngine`.
    """

    def __init__(self, engine: Any, lock: Any) -> None:
        if engine.dialect.name not in _VERBS:
            raise ValueError(f"fences need PostgreSQL or MariaDB, got {engine.dialect.name}")
        self._engine = engine
        self._lock = lock
        self._fences: _Fences = set()

    def __enter__(self) -> None:
        if self._engine.dialect.is_async:
            raise TypeError("an AsyncEngine needs `async with fenced(engine, lock)`")
        with self._opening():
            self._enter_now()

    def __exit__(self, *_: object) -> None:
        self._close()

    async def __aenter__(self) -> None:
        with self._opening():
            if self._engine.dialect.is_async:
                async with self._engine.begin() as connection:
                    await connection.exec_driver_sql("SELECT 1")
            else:
                await asyncio.to_thread(self._enter_now)

    async def __aexit__(self, *_: object) -> None:
        self._close()

    @contextmanager
    def _opening(self) -> Iterator[None]:
        """Runs the first transaction with only the locks that no outer block has.

        It would wait for ever for a lock that an open transaction of an outer block has entered.
        """
        if self._fences:
            raise RuntimeError("this block is open already: call fenced() for each block")
        if not self._lock.is_valid():
            raise LockLost("the lock is not held: acquire it before the block begins")
        fences = set(self._lock.fences.items())
        outer = _blocks.get()
        self._fences = fences - _current_fences(self._engine.dialect)
        _blocks.set((self,))
        try:
            yield
        finally:
            self._fences = set()
            _blocks.set(outer)
        self._fences = fences
        _blocks.set((*outer, self))

    def _close(self) -> None:
        # Tasks that were created in the block keep their copy of the variable.
        self._fences = set()
        _blocks.set(tuple(block for block in _blocks.get() if block is not self))

    def _enter_now(self) -> None:
        with self._engine.begin() as connection:
            connection.exec_driver_sql("SELECT 1")


def _current_fences(dialect: Any) -> _Fences:
    # An engine shares its dialect only with the results of its `execution_options`.
    blocks = [block for block in _blocks.get() if block._engine.dialect is dialect]
    return {fence for block in blocks for fence in block._fences}


def _listen(method: str) -> None:
    def listener(cursor: Any, statement: str, *arguments: Any) -> bool:
        """Returns whether it has executed the statement."""
        context = arguments[-1]
        fences = _current_fences(context.dialect) if context else None
        if not fences or _NEEDS_NO_LOCK.match(statement):
            return False
        connection = context.root_connection
        if not context.dialect.detect_autocommit_setting(connection.connection.dbapi_connection):
            _enter_once(connection, fences)
            return False
        if _BEGINS.match(statement):
            raise RuntimeError(f"a fenced block cannot run {statement!r} with AUTOCOMMIT")
        # A commit would discard the rows of a stream.
        if context.execution_options.get("stream_results"):
            return False
        with _transaction(connection):
            for name, fence in sorted(fences):
                _enter(connection, name, fence)
            getattr(context.dialect, method)(cursor, statement, *arguments)
        return True

    event.listen(Engine, method, listener)


def _enter_once(connection: Any, fences: _Fences) -> None:
    """Enters the locks that the current transaction has not entered yet."""
    current = connection.get_nested_transaction() or connection.get_transaction()
    # SQLAlchemy asks a new database for its version and settings without a transaction.
    if current is None:
        return
    # The database undoes `enter` with the transaction or savepoint in which it was called.
    known = connection.info.get(__name__, {})
    entered = {key: scope for key, scope in known.items() if getattr(scope(), "is_active", False)}
    connection.info[__name__] = entered
    # The same order in all transactions avoids deadlocks.
    for name, fence in sorted(fences - entered.keys()):
        _enter(connection, name, fence)
        entered[name, fence] = weakref.ref(current)


def _enter(connection: Any, name: str, fence: int) -> None:
    dialect = connection.dialect
    placeholders = _PLACEHOLDERS.get(dialect.paramstyle, "%s, %s")
    try:
        _run(connection, f"{_VERBS[dialect.name]} lockring.enter({placeholders})", (name, fence))
    except dialect.loaded_dbapi.Error as error:
        # The drivers for MariaDB do not all report the SQL state.
        if "a later holder" not in str(error):
            raise
        raise LockLost(f"the database refuses the fence {fence} of {name!r}") from error


@contextmanager
def _transaction(connection: Any) -> Iterator[None]:
    """A transaction on a connection that otherwise commits each statement."""
    _run(connection, "BEGIN")
    try:
        yield
    except Exception:
        # After other exceptions, such as a cancellation, SQLAlchemy closes the connection.
        with suppress(connection.dialect.loaded_dbapi.Error):
            _run(connection, "ROLLBACK")
        raise
    _run(connection, "COMMIT")


def _run(connection: Any, *arguments: Any) -> None:
    # The cursor of the driver does not call the listeners again.
    with closing(connection.connection.cursor()) as cursor:
        cursor.execute(*arguments)


_listen("do_execute")
_listen("do_executemany")
_listen("do_execute_no_params")
