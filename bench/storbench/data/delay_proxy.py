"""A TCP proxy on loopback that delays the responses of a server. Unlike netem, it needs no privileges."""

import re
import socket
import time
from contextlib import suppress
from queue import Queue
from threading import Thread

HOST = "127.0.0.1"
CHUNK_BYTES = 256 << 10
MAX_QUEUED_CHUNKS = 1024
HTTP_REQUEST, MAX_LINE_BYTES = re.compile(rb"^([A-Z]+ \S+) HTTP/1\.1\r\n"), 4096


class DelayProxy:
    """`delay` is in seconds, and may change at any time. The delays of consecutive responses overlap."""

    def __init__(self, server_port: int) -> None:
        self.server_port, self.delay = server_port, 0.0
        self.http_requests: list[bytes] = []
        self.listener = socket.create_server((HOST, 0))
        self.address = f"{HOST}:{self.listener.getsockname()[1]}"
        Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                Thread(target=self.serve, args=[self.listener.accept()[0]], daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection((HOST, self.server_port)) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responses: Queue[tuple[float, bytes] | None] = Queue(MAX_QUEUED_CHUNKS)

            def forward_requests() -> None:
                with suppress(OSError):
                    while data := client.recv(CHUNK_BYTES):
                        self.http_requests += HTTP_REQUEST.findall(data, 0, MAX_LINE_BYTES)
                        server.sendall(data)
                with suppress(OSError):
                    server.shutdown(socket.SHUT_RDWR)

            def queue_responses() -> None:
                with suppress(OSError):
                    while data := server.recv(CHUNK_BYTES):
                        responses.put((time.monotonic() + self.delay, data))
                responses.put(None)

            for work in (forward_requests, queue_responses):
                Thread(target=work, daemon=True).start()
            while response := responses.get():
                if (wait := response[0] - time.monotonic()) > 0:
                    time.sleep(wait)
                client.sendall(response[1])
            client.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
