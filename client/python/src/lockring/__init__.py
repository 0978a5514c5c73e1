"""Client for lockring, a distributed lock service with fencing tokens.

from lockring import Client

client = Client.from_env()
with client.lock("invoices/7", ttl=10) as lock:
    write_invoice(fence=lock.fence)
"""

from ._background import Notice
from ._client import Client
from ._election import Leader, Observer
from ._errors import (
    Closed,
    ClusterChanged,
    Error,
    LockLost,
    LockTimeout,
    NotServed,
    Refused,
    SlotsLost,
    Stalled,
    Unavailable,
)
from ._lock import Lease, Lock
from ._ring import Member
from ._slots import Slot, Slots, slot_of

__all__ = [
    "Client",
    "Closed",
    "ClusterChanged",
    "Error",
    "Leader",
    "Lease",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Member",
    "NotServed",
    "Notice",
    "Observer",
    "Refused",
    "Slot",
    "Slots",
    "SlotsLost",
    "Stalled",
    "Unavailable",
    "slot_of",
]
