"""The settings of a client, which forked processes inherit."""

import os
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Optional, Union

from ._durations import check_timeout
from ._endpoints import DEFAULT_ENDPOINTS, parse_endpoints
from ._text import clean, cleaned_file, read_text, variable

File = Union[str, "os.PathLike[str]"]


class Tls:
    """The TLS configuration, which reloads the client certificate and key when they change."""

    def __init__(
        self, cafile: Optional[File], certfile: Optional[File], keyfile: Optional[File]
    ) -> None:
        self._ca = _read_ca(cafile) if cafile else None
        # Use absolute paths, because the application may change its working directory.
        self._cafile = Path(cafile).absolute() if cafile else None
        self._certfile = None if certfile is None else Path(certfile).absolute()
        self._keyfile = None if keyfile is None else Path(keyfile).absolute()
        self._loaded: list[tuple[int, int, int]] = []
        self._load_first()

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_context": None}  # An `SSLContext` cannot be pickled.

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._load_first()

    def context(self) -> ssl.SSLContext:
        """Returns the context for a new connection, with the last valid certificate and key."""
        with suppress(OSError):
            version = self._version()
            if version != self._loaded:
                # Pass an empty password. For an encrypted key, OpenSSL would otherwise prompt for
                # one, which would block all renewals.
                self._context = self._load(password="")
                self._loaded = version
        return self._context

    def _load_first(self) -> None:
        with _hide_path("certfile or keyfile"):
            self._loaded = self._version()
        self._context = self._load(password=None)

    def _version(self) -> list[tuple[int, int, int]]:
        files = [os.stat(file) for file in (self._certfile, self._keyfile) if file is not None]
        return [(file.st_ino, file.st_size, file.st_ctime_ns) for file in files]

    def _load(self, password: Optional[str]) -> ssl.SSLContext:
        # Prefer the file, because `cadata` does not support "TRUSTED CERTIFICATE" blocks. Fall back
        # to the contents that were read at startup, because the file may have been temporary.
        if self._cafile and self._cafile.is_file():
            with cleaned_file(self._cafile) as cafile:
                context = ssl.create_default_context(cafile=cafile)
        else:
            context = ssl.create_default_context(cadata=self._ca)
        # Accept the same certificates as the nodes, such as a CA without `keyUsage`.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT

        if self._certfile is not None:
            with (
                cleaned_file(self._certfile) as certfile,
                cleaned_file(self._keyfile or self._certfile) as keyfile,
            ):
                context.load_cert_chain(certfile, keyfile, password)
        return context


class Settings:
    """The validated arguments of `Client`."""

    def __init__(
        self,
        endpoints: Union[str, list[str]],
        token: Optional[str],
        token_file: Optional[File],
        cafile: Optional[File],
        certfile: Optional[File],
        keyfile: Optional[File],
        timeout: float,
    ) -> None:
        self.urls = parse_endpoints(
            endpoints if isinstance(endpoints, str) else ",".join(endpoints),
            has_token=token is not None or token_file is not None,
            has_tls=bool(cafile or certfile or keyfile),
        )

        #: The default for how long a request is retried, in seconds.
        self.timeout = check_timeout("timeout", timeout)
        #: The ID of the cluster that responded first, and the highest generation that this cluster
        #: has reported. The generation increases when a cluster is recovered or restored.
        self.cluster_id = ""
        self.generation = 0
        self.tls: Optional[Tls] = None
        if any(url.startswith("https://") for url in self.urls):
            self.tls = Tls(cafile, certfile, keyfile)

        if token is not None and token_file is not None:
            raise ValueError("set either token or token_file, not both")
        self.headers = {"content-type": "application/json"}
        self._token_file = None if token_file is None else Path(token_file).absolute()
        if token is not None:
            self._set_token(token)
        with _hide_path("token_file"):
            self._read_token()

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "cluster_id": "", "generation": 0}

    def refresh_token(self) -> None:
        """Rereads the token file. If the file is missing or invalid, keeps the previous token."""
        with suppress(OSError, ValueError):
            self._read_token()

    def _read_token(self) -> None:
        if self._token_file is not None:
            self._set_token(read_text(self._token_file))

    def _set_token(self, token: str) -> None:
        token = clean(token)
        if not re.fullmatch("[!-~]+", token):
            raise ValueError(
                "the access token must be non-empty and contain only visible ASCII characters"
            )
        self.headers["authorization"] = f"Bearer {token}"


def read_environment() -> dict[str, Any]:
    """Returns the arguments for `Client` that the `LOCKRING_*` environment variables specify."""
    cafile = variable("LOCKRING_CACERT")
    certfile = variable("LOCKRING_CERT")
    keyfile = variable("LOCKRING_KEY")
    if bool(certfile) != bool(keyfile):
        raise ValueError("LOCKRING_CERT and LOCKRING_KEY must be set together")

    return {
        "endpoints": variable("LOCKRING_ENDPOINTS") or DEFAULT_ENDPOINTS,
        "token": variable("LOCKRING_TOKEN"),
        "token_file": variable("LOCKRING_TOKEN_FILE"),
        "cafile": cafile,
        "certfile": certfile,
        "keyfile": keyfile,
    }


@contextmanager
def _hide_path(setting: str) -> Iterator[None]:
    """Removes the path from an `OSError`. By mistake, the setting may be the secret itself."""
    try:
        yield
    except OSError as error:
        if error.filename is not None:
            error.filename = f"<{setting}>"
        raise


def _read_ca(file: File) -> str:
    # `ssl` accepts only ASCII, but the comments in a CA bundle can contain other characters.
    text = read_text(Path(file)).encode("ascii", errors="ignore").decode()
    # Given an empty string, `ssl` would trust the system's root certificates.
    if not text:
        raise ValueError(f"{file} contains no certificate in PEM format")
    return text
