"""Ports for servers that cannot choose their own, or that restart on the same address.

The kernel may give an ephemeral port to any socket while its server is down. These ports are below that range and above
those of `felix dev`, and each test process has its own part of them.
"""

import contextlib
import os
import random
import socket

_FIRST, _PARTS, _PART_SIZE = 20_000, 12, 1_000
_BASE = _FIRST + int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % _PARTS * _PART_SIZE
# Separate test runs on one machine start at different places.
_cursor = random.SystemRandom().randrange(_PART_SIZE)


def free_block(size: int = 3) -> int:
    """The first of `size` consecutive ports that are free for TCP and UDP. They recur only after all the others."""
    global _cursor
    for _ in range(_PART_SIZE):
        start = _cursor if _cursor + size <= _PART_SIZE else 0
        _cursor = start + size
        with contextlib.suppress(OSError), contextlib.ExitStack() as held:
            for port in range(_BASE + start, _BASE + _cursor):
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    held.enter_context(socket.socket(type=kind)).bind(("127.0.0.1", port))
            return _BASE + start
    raise OSError(f"no {size} consecutive ports are free from {_BASE} on")
