"""Accepts secrets, certificates and settings in the form in which people save or paste them."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def clean(text: str) -> str:
    """Removes byte order marks, and the whitespace around the text and around each of its lines."""
    return "\n".join(line.strip() for line in text.replace("\ufeff", "").strip().split("\n"))


def variable(name: str) -> str | None:
    """Returns the cleaned value of an environment variable, or `None` if nothing remains of it."""
    return clean(os.environ.get(name, "")) or None


def read_text(path: Path) -> str:
    """Returns the cleaned text of a file. The comments in a PEM file can have any encoding."""
    return clean(path.read_text(encoding="utf-8", errors="replace"))


@contextmanager
def cleaned_file(path: Path) -> Iterator[Path]:
    """Yields a path with the cleaned text of a PEM file, because `ssl` reads keys only from files.

    A copy is made only if cleaning changes the text, and is kept in memory where possible.
    """
    text = path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""
    if clean(text) == text.rstrip():
        yield path
        return
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    try:
        private = tempfile.TemporaryDirectory(dir=memory)
    except OSError:
        # The file systems are read-only. OpenSSL accepts the original, unless it is indented.
        yield path
        return
    with private:
        copy = Path(private.name, "pem")
        copy.write_text(clean(text) + "\n", encoding="utf-8")
        yield copy
