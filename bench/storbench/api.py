"""Client for the REST API, on a persistent connection to a controller's unix socket."""

import http.client
import json
import re
import socket
from pathlib import Path
from typing import Any

from .process import Failure

Object = dict[str, Any]


class ApiError(Failure):
    """A request failed. `status` is 0 if there was no response, and `code` is the problem's code."""

    def __init__(self, text: str, status: int = 0) -> None:
        super().__init__(text)
        self.status = status
        problem = re.search(r"urn:stor:problem:([a-z-]+)", text)
        self.code = problem[1] if problem else ""


class Api(http.client.HTTPConnection):
    """One connection, for one thread. It reconnects on the request after a failure."""

    def __init__(self, path: Path, timeout: float = 120) -> None:
        super().__init__("controller", timeout=timeout)
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self.path))

    def raw(self, method: str, path: str, body: object = None) -> bytes:
        """Returns the body of the response to a request for `path`, which is below /api/v1."""
        headers = {} if body is None else {"Content-Type": "application/json"}
        encoded = None if body is None else json.dumps(body).encode()
        # The controller closes idle connections, and every request is safe to repeat.
        for may_retry in (self.sock is not None, False):
            try:
                self.request(method, f"/api/v1{path}", encoded, headers)
                response = self.getresponse()
                data = response.read()
                break
            except (OSError, http.client.HTTPException) as error:
                self.close()
                if not may_retry or isinstance(error, TimeoutError):
                    raise ApiError(f"{method} {path}: {error!r}") from None
        if response.status >= 300:
            raise ApiError(
                f"{method} {path}: {response.status} {data[:600].decode(errors='replace')}", response.status
            )
        return data

    def get(self, path: str) -> Object:
        found: Object = json.loads(self.raw("GET", path))
        return found

    def post(self, path: str, body: object) -> Object:
        found: Object = json.loads(self.raw("POST", path, body) or "{}")
        return found
