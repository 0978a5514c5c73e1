"""Uses the cache through Python libraries, as applications do.

Argument: the addresses of all cache nodes, separated by commas.
"""

import asyncio
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

import django
import redis
import redis.asyncio
from django.conf import settings
from django.core.cache import caches
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from django.views.decorators.cache import cache_page
from fastapi_cache import FastAPICache
from fastapi_cache.backends.redis import RedisBackend
from fastapi_cache.decorator import cache as cached
from flask import Flask
from flask_caching import Cache

nodes = [f"redis://{address}" for address in sys.argv[1].split(",")]
numbers = {f"number:{n}": n for n in range(100)}

backends = {
    "django": "django.core.cache.backends.redis.RedisCache",
    "django-redis": "django_redis.cache.RedisCache",
}
settings.configure(
    ALLOWED_HOSTS=["testserver"],
    CACHES={
        # Django stores pages and sessions here.
        "default": {"BACKEND": backends["django"], "LOCATION": nodes[0]},
        **{
            f"{name} {nth}": {"BACKEND": backend, "LOCATION": node}
            for name, backend in backends.items()
            for nth, node in enumerate(nodes)
        },
    },
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
django.setup()


def redis_py():
    for protocol in (2, 3):
        one, other, *_ = [redis.Redis.from_url(node, protocol=protocol) for node in nodes]
        assert one.flushdb() and one.mset(numbers)
        assert other.mget(list(numbers)) == [b"%d" % n for n in numbers.values()]
        assert len(set(other.scan_iter("number:*", count=7))) == other.dbsize() == 100
        for transaction in (True, False):
            with one.pipeline(transaction) as pipeline:
                pipeline.set("n", 1).incrby("n", 41).get("n").expire("n", 100).ttl("n")
                assert pipeline.execute() == [True, 42, b"42", True, 100]
        assert other.delete(*numbers, "n") == 101 and one.keys() == []


async def redis_py_asyncio():
    one, other, *_ = [redis.asyncio.from_url(node) for node in nodes]
    await asyncio.gather(*[one.set(key, n, ex=3600) for key, n in numbers.items()])
    assert await other.mget(list(numbers)) == [b"%d" % n for n in numbers.values()]
    async with other.pipeline() as pipeline:
        assert await pipeline.incr("n").get("n").execute() == [1, b"1"]
    await asyncio.gather(one.aclose(), other.aclose())


def django_cache(one, other):
    """What Django documents for every cache backend."""
    one.set("user", {"name": "Ada"}, timeout=3600)
    assert other.get("user") == {"name": "Ada"}
    assert not other.add("user", "Bob") and other.get_or_set("computed", lambda: 7) == 7
    one.set("visits", 1)
    assert other.incr("visits") == 2 and one.decr("visits") == 1
    assert one.touch("user", 100) and not one.touch("missing")
    one.set_many(numbers, timeout=3600)
    assert other.get_many(numbers) == numbers
    other.delete_many(numbers)
    assert one.get_many(numbers) == {} and one.get("visits") == 1
    other.clear()
    assert one.get("visits") is None and one.get("user") is None


def django_views():
    """Django's cached pages and sessions."""
    browser = Client()
    assert [browser.get("/page").content for _ in range(3)] == [b"1"] * 3
    assert [browser.get("/session").content for _ in range(3)] == [b"1", b"2", b"3"]


calls = iter(range(1, 1000))


@cache_page(60)
def page(_request):
    return HttpResponse(next(calls))


def session(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session["visits"])


urlpatterns = [path("page", page), path("session", session)]


def django_redis(one, other):
    """What django-redis adds."""
    one.set_many(numbers)
    one.set("other", 1, timeout=3600)
    assert len(other.keys("number:*")) == len(set(other.iter_keys("number:*"))) == 100
    assert 0 < other.ttl("other") <= 3600
    assert other.persist("other") and one.ttl("other") is None
    assert other.delete_pattern("number:*") == 100
    assert one.get("number:1") is None and one.get("other") == 1

    def count(cache):
        for _ in range(200):
            cache.incr("other", 2)

    with ThreadPoolExecutor() as pool:
        list(pool.map(count, [one, other] * 2))
    assert one.get("other") == 1601 and one.ttl("other") is None
    with unittest.TestCase().assertRaises(ValueError):
        one.incr("missing")
    assert one.incr("missing", 3, ignore_key_check=True) == 3 and other.decr("missing") == 2


def flask_caching():
    app = Flask(__name__)
    # With a prefix, `clear` removes only the keys of the application.
    settings = {"CACHE_TYPE": "RedisCache", "CACHE_KEY_PREFIX": "flask:"}
    one, other, *_ = [Cache(app, config={**settings, "CACHE_REDIS_URL": node}) for node in nodes]
    counts = iter(range(100))

    @one.memoize(60)
    def count(_argument):
        return next(counts)

    with app.app_context():
        assert one.set_many(numbers) and other.get_many(*numbers) == list(numbers.values())
        assert other.delete_many("number:1", "number:2") and not one.has("number:1")
        assert [count("a"), count("a"), count("b")] == [0, 0, 1]
        one.delete_memoized(count, "a")
        assert [count("a"), count("b")] == [2, 1]
        redis.Redis.from_url(nodes[0]).set("other", 1)
        assert other.clear() and one.get("number:3") is None and count("b") == 3
        assert redis.Redis.from_url(nodes[1]).get("other") == b"1"


async def fastapi_cache():
    counts = iter(range(100))

    @cached(expire=60)
    async def count(argument):
        return next(counts)

    for node in nodes:
        FastAPICache.reset()
        FastAPICache.init(RedisBackend(redis.asyncio.from_url(node)), prefix="fastapi")
        assert [await count("a"), await count("b"), await count("a")] == [0, 1, 0]


redis_py()
asyncio.run(redis_py_asyncio())
for name in backends:
    django_cache(caches[f"{name} 0"], caches[f"{name} 1"])
django_views()
django_redis(caches["django-redis 1"], caches["django-redis 2"])
flask_caching()
asyncio.run(fastapi_cache())
print("ok")
