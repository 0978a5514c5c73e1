"""Keeps renewals working while the application makes long calls that hold the GIL.

Python releases the GIL for each system call, and the background thread may then have to wait for
another of the application's long calls to get it back. A renewal normally makes about ten system
calls. With the classes in this module, it releases the GIL only twice: to wait until the renewal is
due, and to wait for the response.
"""

import os
import selectors
import socket
import time
from typing import Any, Optional

# While the event loop has callbacks ready to run, it polls its sockets at most this often.
_POLL_INTERVAL = 0.002
_READ_BYTES = 65536


class Selector(selectors.DefaultSelector):
    """A selector that skips most non-blocking polls, because each poll releases the GIL."""

    _polled = 0.0

    def select(self, timeout: Optional[float] = None) -> list[Any]:
        if timeout == 0 and time.monotonic() < self._polled + _POLL_INTERVAL:
            return []
        events = super().select(timeout)
        self._polled = time.monotonic()
        return events


try:
    import ctypes

    # Functions that are called through a `PyDLL` do not release the GIL.
    _libc = ctypes.PyDLL(None, use_errno=True)
    for _function in (_libc.send, _libc.recv):
        _function.argtypes = [ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int]
        _function.restype = ctypes.c_ssize_t
except AttributeError, ImportError, OSError, TypeError:  # Windows, or another interpreter
    Socket = socket.socket
else:

    def _checked(result: int) -> int:
        if result < 0:
            errno = ctypes.get_errno()
            raise OSError(errno, os.strerror(errno))
        return result

    class Socket(socket.socket):  # type: ignore[no-redef]
        """A non-blocking socket whose `send` and `recv` do not release the GIL."""

        def send(self, data: Any, flags: int = 0) -> int:
            return _checked(_libc.send(self.fileno(), bytes(data), len(data), flags))

        def recv(self, size: int, flags: int = 0) -> bytes:
            buffer = ctypes.create_string_buffer(min(size, _READ_BYTES))
            length = _checked(_libc.recv(self.fileno(), buffer, len(buffer), flags))
            return ctypes.string_at(buffer, length)
