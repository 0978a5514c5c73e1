"""Liveness files, which let other processes on the host detect that this process has died.

A client lists its sessions in a file that it keeps locked with `flock`. When the process dies, the
kernel unlocks the file. The reaper or another client can then report the death to the cluster,
which releases the locks before their TTL expires. A process that closes its descriptors unlocks the
file too, so the file also identifies the process. Where liveness files are not available, as on
macOS, the locks are released when the TTL expires.

The file format is specified in `docs/internals/client-specification.md`.
"""

import asyncio
import os
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import Callable, Iterator, Optional

from ._text import clean

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

# A line contains a session ID of 32 hex characters and a newline.
_LINE_BYTES = 33
_READ_BYTES_MAX = 16 << 20
# How many seconds a file is kept after its creation even if it lists no session, so that a caller
# does not create one for each lock.
_LIFETIME_MIN = 1.0
# Positions in the result of `_read_stat`.
_STATE, _FLAGS, _START_TIME = 0, 6, 19
# The kernel sets this flag of a thread before it closes the thread's files.
_PF_EXITING = 0x4
# The unit of a start time.
_NANOSECONDS_PER_TICK = 10**7


def directory() -> Path:
    """Returns the directory for liveness files. Raises `OSError` if it cannot be used."""
    parent = os.environ.get("LOCKRING_LIFE_DIR")
    parent = parent and clean(parent)
    if fcntl is None or parent == "" or not os.path.isdir("/dev/shm"):
        raise OSError("liveness files are disabled or not supported on this system")
    user = os.geteuid()
    path = Path(parent or f"/dev/shm/lockring-{user}")
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    # Check the owner and mode, because any user could have created a directory with this name in
    # `/dev/shm`.
    info = path.lstat()
    if not stat.S_ISDIR(info.st_mode) or info.st_uid != user or info.st_mode & 0o077:
        raise OSError(f"{path} must be a directory that only the current user can access")
    return path


def find_dead(cluster: Callable[[], str]) -> Iterator[tuple[Path, list[str]]]:
    """Yields the path and the session IDs of each liveness file whose process has died.

    Once `cluster` returns an ID, the sessions of other clusters are skipped. Their files
    accumulate, and the search for a writer can read all of `/proc`.
    """
    for path in directory().glob("*-*"):
        # Skip `.new` files, which are still being created and may not be locked yet.
        if path.suffix:
            continue
        with suppress(OSError), open(path, "rb", opener=_open_nonblocking) as file:
            info = os.fstat(file.fileno())
            if not stat.S_ISREG(info.st_mode):
                continue
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            text = file.read(_READ_BYTES_MAX)
            sessions = re.findall("(?m)^[0-9a-f]{32}$", text.decode("latin-1"))
            if sessions and not path.name.startswith(cluster()):
                continue
            if text.startswith(_first_line(info)) and not _is_writer_alive(text):
                # The file stays locked while the caller reports the sessions, so that no other
                # process reports the same death.
                yield path, sessions


def _open_nonblocking(path: str, flags: int) -> int:
    # Without `O_NONBLOCK`, opening a FIFO would block until it had a writer.
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)


def _first_line(file: os.stat_result) -> bytes:
    """Returns the expected first line of a liveness file: its device and inode numbers.

    The line exposes copies of a liveness file, which are unlocked even though the process may be
    alive.
    """
    return f"{file.st_dev} {file.st_ino}\n".encode()


def _process_line() -> bytes:
    """Returns the line that identifies this process, or nothing if `/proc` is not available."""
    try:
        started = _start_time(Path("/proc/self")) - _boot_time_offset()
        return f"process {os.getpid()} {started} {os.readlink('/proc/self/ns/pid')}\n".encode()
    except OSError:
        return b""


def _is_writer_alive(text: bytes) -> bool:
    """Returns whether the process that wrote a liveness file can be seen alive."""
    writer = re.search(rb"(?m)^process (\d+) (\d+) (\S+)$", text)
    if writer is None:
        return False
    pid, started, namespace = writer.groups()
    is_in_our_namespace = _process_line().endswith(b" %s\n" % namespace)
    started_here = int(started) + _boot_time_offset()
    # A process in a nested PID namespace has a different ID in this one.
    for process in Path("/proc").glob(pid.decode() if is_in_our_namespace else "[0-9]*"):
        with suppress(OSError):
            # The offsets are rounded, so the times can differ by a tick.
            if abs(_start_time(process) - started_here) > 1:
                continue
            status = (process / "status").read_bytes()
            is_writer = is_in_our_namespace or re.search(rb"(?m)^NSpid:\t.+\t%s$" % pid, status)
            if is_writer and any(map(_is_running, (process / "task").iterdir())):
                return True
    return False


def _start_time(process: Path) -> int:
    # The kernel adds the offset in unsigned 64-bit nanoseconds, so a negative sum wraps around.
    wrap = (1 << 64) // _NANOSECONDS_PER_TICK + 1
    ticks = int(_read_stat(process)[_START_TIME])
    return ticks - wrap if ticks > wrap // 2 else ticks


def _boot_time_offset() -> int:
    """Returns the ticks that this process's time namespace adds to each start time it reads."""
    with suppress(OSError):
        offsets = Path("/proc/self/timens_offsets").read_text()
        if offset := re.search(r"(?m)^boottime +(-?\d+) +(\d+)", offsets):
            return (int(offset[1]) * 10**9 + int(offset[2])) // _NANOSECONDS_PER_TICK
    return 0


def _is_running(thread: Path) -> bool:
    try:
        fields = _read_stat(thread)
    except OSError:
        return False
    return fields[_STATE] not in (b"Z", b"X") and not int(fields[_FLAGS]) & _PF_EXITING


def _read_stat(process: Path) -> list[bytes]:
    """Returns the fields of `stat` that follow the command name, which can contain any text."""
    return (process / "stat").read_bytes().rpartition(b")")[2].split()


class LivenessFile:
    """The liveness file of a client, which is deleted when the client has no sessions.

    I/O errors are ignored: if the process crashes, a session that is not listed simply expires
    after its TTL.
    """

    def __init__(self) -> None:
        self._descriptor: Optional[int] = None
        # File offsets: the line of each session, blanked lines that can be reused, and the end of
        # the file.
        self._lines: dict[str, int] = {}
        self._free: list[int] = []
        self._end = 0
        self._is_young = False

    def add(self, cluster: str, session: str) -> None:
        self._forget_if_closed()
        with suppress(OSError):
            if self._descriptor is None:
                self._descriptor = self._create(cluster)
                self._is_young = True
                asyncio.get_running_loop().call_later(_LIFETIME_MIN, self.delete_if_unused)
            offset = self._free.pop() if self._free else self._end
            self._lines[session] = offset
            self._end = max(self._end, offset + _LINE_BYTES)
            os.pwrite(self._descriptor, f"{session}\n".encode(), offset)

    def remove(self, session: str) -> None:
        self._forget_if_closed()
        offset = self._lines.pop(session, None)
        if offset is None or self._descriptor is None:
            return
        self._free.append(offset)
        with suppress(OSError):
            os.pwrite(self._descriptor, b" " * (_LINE_BYTES - 1), offset)
        if not (self._lines or self._is_young):
            self.delete_if_unused()

    def delete_if_unused(self) -> None:
        """Deletes the file as soon as it lists no session."""
        self._is_young = False
        self._forget_if_closed()
        if not self._lines and self._descriptor is not None:
            with suppress(OSError):
                self._path.unlink()
            os.close(self._descriptor)
            self._descriptor = None
            self._free = []

    def _forget_if_closed(self) -> None:
        """If the application has closed the descriptor, its number may now be that of any file."""
        if self._descriptor is None:
            return
        with suppress(OSError):
            if _first_line(os.fstat(self._descriptor)) == self._identity:
                return
        with suppress(OSError):
            self._path.unlink()
        self._descriptor = None
        self._lines = {}
        self._free = []

    def _create(self, cluster: str) -> int:
        self._path = directory() / f"{cluster}-{os.urandom(4).hex()}"
        new = self._path.with_suffix(".new")
        descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._identity = _first_line(os.fstat(descriptor))
            self._end = os.write(descriptor, self._identity + _process_line())
            # Publish the file now that it is locked.
            new.rename(self._path)
        except OSError:
            # The file system may be full.
            os.close(descriptor)
            new.unlink(missing_ok=True)
            raise
        return descriptor
