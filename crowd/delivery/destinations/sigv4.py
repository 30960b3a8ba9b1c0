"""AWS Signature Version 4 request signing. No I/O; the key never appears in error messages.

Follows AWS's "Create a signed AWS API request". A test compares the signatures with botocore's.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass
from hashlib import sha256
from time import gmtime, strftime
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping


_ALGORITHM: Final = "AWS4-HMAC-SHA256"


@dataclass(frozen=True, repr=False)
class AWSKey:
    """An AWS access key. Only temporary credentials have a session token."""

    id: str
    secret: str
    session_token: str = ""

    def sign(
        self, region: str, service: str, now_s: int, path: str, headers: Mapping[str, str],
        body: bytes,
    ) -> dict[str, str]:  # fmt: skip
        """Return the headers of a signed POST to `path`: `headers` plus the signature headers.

        `headers` must include `Host`. `now_s` is the Unix time, which may differ from the service's
        clock by a few minutes.
        """
        timestamp = strftime("%Y%m%dT%H%M%SZ", gmtime(now_s))
        signed = {**headers, "X-Amz-Date": timestamp}
        if self.session_token:
            signed["X-Amz-Security-Token"] = self.session_token
        scope = f"{timestamp[:8]}/{region}/{service}/aws4_request"
        lines = sorted((name.lower(), value.strip()) for name, value in signed.items())
        names = ";".join(name for name, _ in lines)
        canonical_headers = "".join(f"{name}:{value}\n" for name, value in lines)
        request = f"POST\n{path}\n\n{canonical_headers}\n{names}\n{sha256(body).hexdigest()}"
        request_hash = sha256(request.encode("latin-1")).hexdigest()
        text = f"{_ALGORITHM}\n{timestamp}\n{scope}\n{request_hash}"
        key = f"AWS4{self.secret}".encode()
        for part in (*scope.split("/"), text):
            key = hmac.digest(key, part.encode(), "sha256")
        signed["Authorization"] = (
            f"{_ALGORITHM} Credential={self.id}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
        )
        return signed
