"""Life files: with them, a witness learns at once that a process has died.

See `client/src/life.rs`. Without such a file, for example on macOS, the TTL decides.
"""

import os
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import Iterator

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]


def directory() -> Path:
    """The directory of the life files. Raises `OSError` if it cannot be used."""
    parent = os.environ.get("LOCKRING_LIFE_DIR")
    if fcntl is None or parent == "" or not os.path.isdir("/dev/shm"):
        raise OSError("there are no life files")
    user = os.geteuid()
    path = Path(parent or f"/dev/shm/lockring-{user}")
    path.mkdir(mode=0o700, exist_ok=True)
    # Everyone can create files in `/dev/shm`, also with the name of our directory.
    found = path.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != user or found.st_mode & 0o077:
        raise OSError(f"other users have access to {path}")
    return path


def dead(cluster: str) -> Iterator[tuple[Path, str]]:
    """The sessions of dead processes, and their life files."""
    for path in directory().glob(f"{cluster}-*"):
        # A file with an extension is not complete.
        if path.suffix:
            continue
        with suppress(OSError), open(path, "rb", opener=_open_found) as file:
            found = os.fstat(file.fileno())
            if not stat.S_ISREG(found.st_mode):
                continue
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            text = file.read(128).decode(errors="replace")
            session = text[:32]
            if re.fullmatch("[0-9a-f]{32}", session) and text == _text(session, found):
                # It remains locked meanwhile, so that no other process reports the same death.
                yield path, session


def _open_found(path: str, flags: int) -> int:
    # Opening a FIFO would wait for a writer.
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)


def _text(session: str, file: os.stat_result) -> str:
    """What a life file contains. A copy is not locked, but it has a different inode."""
    return f"{session} {file.st_dev} {file.st_ino}"


class LifeFile:
    """The life file of a session. The kernel unlocks it when this process is dead."""

    def __init__(self, cluster: str, session: str) -> None:
        self._path = directory() / f"{cluster}-{session[:8]}"
        new = self._path.with_suffix(".new")
        self._file = new.open("x")
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX)
            self._file.write(_text(session, os.fstat(self._file.fileno())))
            self._file.flush()
            # From now on, witnesses see the file.
            new.rename(self._path)
        except OSError:
            # The file system may be full.
            new.unlink(missing_ok=True)
            raise

    def unlock(self) -> None:
        """Lets witnesses end the session, because nothing renews it any more."""
        self._file.close()

    def delete(self) -> None:
        """Deletes the file after the session has ended."""
        with suppress(OSError):
            self._path.unlink()
