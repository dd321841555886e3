"""A remote in MinIO, behind a proxy that can make its link slow."""

import os
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager

from .. import process
from ..cluster import Cluster
from .delay_proxy import HOST, DelayProxy

KEY = "benchmark"


@contextmanager
def remote(stor: Cluster) -> Iterator[DelayProxy]:
    """Creates the remote `s3`, and returns the proxy through which the nodes reach it."""
    process.require("minio", "minio-server from conda-forge")
    with socket.create_server((HOST, 0)) as probe:
        port = probe.getsockname()[1]
    data, log = stor.dir / "minio", stor.dir / "minio.log"
    (data / "backups").mkdir(parents=True)
    settings = {
        "MINIO_ROOT_USER": KEY,
        "MINIO_ROOT_PASSWORD": KEY,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    command: process.Command = ["minio", "server", "--address", f"{HOST}:{port}", data]
    with process.daemon(command, log, {**os.environ, **settings, "HOME": str(stor.dir)}):
        process.wait_for("MinIO", lambda: "API: " in log.read_text(), 60)
        with closing(DelayProxy(port)) as proxy:
            (key := stor.dir / "s3-key").write_text(f"{KEY}:{KEY}\n")
            access = ("--endpoint", f"http://{proxy.address}", "--credentials-file", key)
            stor.ctl("remote", "create", "s3", "s3://backups/stor", *access)
            yield proxy
