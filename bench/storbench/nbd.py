"""An NBD client for one 4 KiB request at a time, for scenarios that time each request themselves."""

import os
import socket
import struct
from urllib.parse import parse_qs, unquote, urlsplit

from .fio import Target
from .process import Failure

BLOCK = 4096
TIMEOUT = 120
FIXED_NEWSTYLE, OPTION_EXPORT_NAME, REQUEST_MAGIC, READ, WRITE = 1, 1, 0x25609513, 0, 1
GREETING_BYTES, EXPORT_BYTES, REPLY_BYTES = 18, 134, 16
DATA = os.urandom(BLOCK)


class Client:
    def __init__(self, target: Target) -> None:
        uri = urlsplit(str(target.options["uri"]))
        export = unquote(uri.path[1:]).encode()
        self.name, self.socket = target.name, socket.socket(socket.AF_UNIX)
        self.socket.settimeout(TIMEOUT)
        self.socket.connect(parse_qs(uri.query)["socket"][0])
        self.input = self.socket.makefile("rb")
        self.receive(GREETING_BYTES)
        option = struct.pack(">I8sII", FIXED_NEWSTYLE, b"IHAVEOPT", OPTION_EXPORT_NAME, len(export))
        self.socket.sendall(option + export)
        self.blocks = int.from_bytes(self.receive(EXPORT_BYTES)[:8]) // BLOCK

    def receive(self, length: int) -> bytes:
        if len(data := self.input.read(length)) < length:
            raise Failure(f"{self.name} closed its NBD connection")
        return data

    def request(self, command: int, block: int) -> bytes:
        header = struct.pack(">IHHQQI", REQUEST_MAGIC, 0, command, 0, block * BLOCK, BLOCK)
        self.socket.sendall(header + DATA if command == WRITE else header)
        if error := int.from_bytes(self.receive(REPLY_BYTES)[4:8]):
            raise Failure(f"a request for {self.name} failed: {os.strerror(error)}")
        return self.receive(BLOCK) if command == READ else b""

    def close(self) -> None:
        self.input.close()
        self.socket.close()
