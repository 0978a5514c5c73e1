#!/usr/bin/env python3
"""A second implementation of the specification `lr2`, which places keys on a ring.

Prints twenty rings as JSON, with the owners of the keys `key-0` to `key-999` as positions in the
list of members. `tests/level2/vectors.rs` compares them with those of lockring.

The specification is at the top of core/src/ring/point.rs. This program shares no code with that
file, and is as simple as possible: it searches through all points.
"""

import bisect
import hashlib
import json
import random

# A position on the ring has 64 bits. The first 14 are the number of its slot.
SLOT_SHIFT = 64 - 14


def points(ring, member, weight):
    """800 points for each unit of weight: two from each digest. They do not depend on the other
    members."""
    for k in range(400 * weight):
        text = b"lr2\0" + ring.encode() + b"\0" + member.encode() + b"\0"
        digest = hashlib.sha1(text + k.to_bytes(4, "big")).digest()
        yield int.from_bytes(digest[0:8], "big")
        yield int.from_bytes(digest[8:16], "big")


def owner(circle, key):
    """The member with the first point at or after the slot of the key."""
    slot = int.from_bytes(hashlib.sha1(key.encode()).digest()[0:8], "big") >> SLOT_SHIFT
    after = bisect.bisect_left(circle, (slot << SLOT_SHIFT, ""))
    _, member = circle[after % len(circle)]
    return member


def rings():
    """Rings of 1 to 24 members, with equal or different weights."""
    rng = random.Random(1)
    for n in range(20):
        ring = f"ring {n}"
        members = {
            f"node-{at}" if n % 2 else f"cache/é {at}": rng.choice([1, 1, 2, 3, 16]) if n % 3 else 1
            for at in range([1, 2, 3, 5, 10, 24][n % 6])
        }
        circle = sorted((p, m) for m, weight in members.items() for p in points(ring, m, weight))
        names = list(members)
        owners = [names.index(owner(circle, f"key-{key}")) for key in range(1000)]
        yield {"ring": ring, "members": list(members.items()), "owners": owners}


if __name__ == "__main__":
    print(json.dumps(list(rings())))
