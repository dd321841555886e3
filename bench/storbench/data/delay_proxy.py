"""A TCP proxy on loopback that delays and limits a server's responses. Unlike netem, it needs no root."""

import re
import socket
import time
from contextlib import suppress
from queue import Queue
from threading import Lock, Thread

HOST = "127.0.0.1"
CHUNK_BYTES, TURN_BYTES = 256 << 10, 32 << 10
# A thread that wakes late may catch up by this much.
BURST_SECONDS = 0.005
MAX_QUEUED_CHUNKS = 1024
HTTP_REQUEST, MAX_LINE_BYTES = re.compile(rb"^([A-Z]+ \S+) HTTP/1\.1\r\n"), 4096


class DelayProxy:
    """`delay` is in seconds, and the delays of consecutive responses overlap. All responses share a link of
    `bytes_per_second`, where 0 is no limit. Both may change at any time.
    """

    def __init__(self, server_port: int) -> None:
        self.server_port, self.delay = server_port, 0.0
        self.bytes_per_second, self.response_bytes = 0, 0
        self.link, self.link_is_free_at = Lock(), 0.0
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
                    while data := server.recv(TURN_BYTES if self.bytes_per_second else CHUNK_BYTES):
                        responses.put((time.monotonic() + self.delay, data))
                responses.put(None)

            for work in (forward_requests, queue_responses):
                Thread(target=work, daemon=True).start()
            while response := responses.get():
                due, data = response
                time.sleep(max(0, due - time.monotonic()))
                time.sleep(self.reserve_link(len(data)))
                client.sendall(data)
            client.shutdown(socket.SHUT_RDWR)

    def reserve_link(self, length: int) -> float:
        """Returns the seconds until these bytes have passed. Connections take turns, as with TCP."""
        with self.link:
            self.response_bytes += length
            if not self.bytes_per_second:
                return 0
            now = time.monotonic()
            start = max(self.link_is_free_at, now - BURST_SECONDS)
            self.link_is_free_at = start + length / self.bytes_per_second
            return max(0, self.link_is_free_at - now)

    def close(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
