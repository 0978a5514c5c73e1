#!/usr/bin/env -S python3 -B
"""usage: counter.py DATABASE ADAPTER...

A service for `jepsen-lite host` that takes its lock through an adapter, see README.md. Needs psql.
"""

import itertools
import json
import subprocess
import sys

LOCK = "invoices/7"
INCREMENT = """
BEGIN;
SELECT lockring.enter(:'lock', :fence);
SELECT total FROM invoices WHERE id = 7 \\gset
\\! sleep 0.1
UPDATE invoices SET total = :total + 1 WHERE id = 7;
COMMIT;
"""


def main(database, *command):
    adapter = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    ids = itertools.count(1)

    def run(action, **arguments):
        number = next(ids)
        request = {"id": number, "do": action, **arguments}
        print(json.dumps(request), file=adapter.stdin, flush=True)
        # The other lines report lost locks. The database must cope without them.
        answers = map(json.loads, adapter.stdout)
        return next(answer for answer in answers if answer.get("id") == number)

    while True:
        lock = run("lock", name=LOCK, ttl_ms=2_000)
        if "fence" in lock:
            variables = [f"--set=lock={LOCK}", f"--set=fence={lock['fence']}"]
            psql = ["psql", database, "--no-psqlrc", "--output=/dev/null", *variables]
            subprocess.run(psql, input=INCREMENT, text=True)
            run("release", of=lock["id"])


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
