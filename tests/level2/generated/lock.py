"""Takes and releases a lock with a client that openapi-python-client has generated.

Arguments: the folder of the client, the URL of a node.
"""

import sys

folder, url = sys.argv[1:]
sys.path.insert(0, folder)

from lockring_api import Client  # noqa: E402
from lockring_api.api.locks import acquire, release  # noqa: E402
from lockring_api.models import Acquire, Granted, Release, Released  # noqa: E402

client = Client(base_url=url)
lock = "reports/daily"

lease = acquire.sync(lock, client=client, body=Acquire(owner="worker-1", wait_ms=1000))
assert isinstance(lease, Granted), lease

body = Release(session=lease.session, fence=lease.fence)
released = release.sync(lock, client=client, body=body)
assert isinstance(released, Released), released
