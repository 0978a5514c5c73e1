"""The one parser for endpoints, whether they come from code or from the environment."""

import ipaddress
import re
from contextlib import suppress
from urllib.parse import SplitResult, urlsplit

#: The endpoints of `lockring dev`.
DEFAULT_ENDPOINTS = "http://127.0.0.1:7420,http://127.0.0.1:7430,http://127.0.0.1:7440"


def parse_endpoints(text: str, *, has_token: bool, has_tls: bool) -> list[str]:
    """Returns URLs that have a scheme in lower case, and no trailing slash."""
    # This must precede all errors that quote an endpoint. A password can contain a separator.
    if re.search("[@?#]", text):
        raise ValueError("endpoint must not contain credentials, a query or a fragment (@, ? or #)")
    endpoints = text.replace("\ufeff", "").replace(",", " ").split()
    if not endpoints:
        raise ValueError("at least one endpoint is required")

    urls = []
    for endpoint in endpoints:
        has_scheme = "://" in endpoint
        url = _split(endpoint, "" if has_scheme else "https://" if has_tls else "http://")
        path = url.path.rstrip("/")
        if path.endswith("/v1"):
            raise ValueError(f"endpoint {endpoint} must not end with /v1, which the client adds")
        if url.scheme == "http" and has_tls:
            raise ValueError(
                f"endpoint {endpoint} is not encrypted, but TLS is configured; use https://"
            )
        if url.scheme == "http" and has_token and not has_scheme and not _is_loopback(url):
            raise ValueError(
                f"endpoint {endpoint} needs a scheme; use https://{endpoint}, or "
                f"http://{endpoint} to send the access token unencrypted"
            )
        urls.append(f"{url.scheme}://{url.netloc}{path}")
    return urls


def _split(endpoint: str, prefix: str) -> SplitResult:
    with suppress(ValueError):  # for an invalid port or IPv6 address
        url = urlsplit(prefix + endpoint)
        has_host = re.fullmatch(r"[\w.:%-]+", url.hostname or "") and url.port != 0
        if url.scheme in ("http", "https") and has_host and re.fullmatch("[!-~]+", endpoint):
            return url
    raise ValueError(f"endpoint must be [http[s]://]HOST[:PORT][/PATH], got {endpoint!r}")


def _is_loopback(url: SplitResult) -> bool:
    try:
        return url.hostname == "localhost" or ipaddress.ip_address(url.hostname or "").is_loopback
    except ValueError:
        return False
