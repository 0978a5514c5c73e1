"""Takes and releases the locks that standard input names; see ../README.md."""

import os
import sys
import time

import lockring
import redis

token = os.environ["LOCKRING_TOKEN"]
ca = os.environ["LOCKRING_CACERT"]
if port := os.environ.get("REDIS_PORT"):
    client = redis.Redis("127.0.0.1", int(port), password=token, ssl=True, ssl_ca_certs=ca)

    def pair(name):
        with client.lock(name, timeout=10):
            return 0
else:
    client = lockring.Client(os.environ["LOCKRING_ENDPOINTS"], token=token, cafile=ca)

    def pair(name, owner=None):
        with client.lock(name, owner=owner) as lease:
            return lease.fence


for line in sys.stdin:
    begun = time.perf_counter()
    try:
        print(pair(*line.split()), time.perf_counter() - begun, flush=True)
    except lockring.Error as error:
        print("error", error, flush=True)
