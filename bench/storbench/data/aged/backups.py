"""The requests and the time of backup jobs, after a few backups and after many."""

import argparse
import os
import socket
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from ... import fio, process
from ...cluster import Cluster
from ...options import MIB
from ...scenario import Figures, quotient
from ..delay_proxy import HOST, DelayProxy
from ..disks import Disk

FEW, LATENCY, SIZE, KEY = 10, 0.02, 4 * MIB, "benchmark"


@contextmanager
def minio(stor: Cluster) -> Iterator[DelayProxy]:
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
            yield proxy


def jobs(stor: Cluster, proxy: DelayProxy, count: int) -> Figures:
    old = [f"history@b{count - age}" for age in (5, 4)]
    # A release with a trash keeps a deleted backup until it is purged.
    has_trash = "purge" in stor.ctl("backup", "--help")
    for name in old if has_trash else []:
        stor.ctl("backup", "delete", name)
    prune = f"backup {'purge' if has_trash else 'delete'}"
    lines = {
        "backup": f"backup create history@after{count}",
        "verification": f"backup verify history@after{count}",
        # This one also removes the packs that all backups since the last prune have replaced.
        "first prune": f"{prune} {old[0]}",
        "next prune": f"{prune} {old[1]}",
    }
    figures: Figures = {}
    proxy.delay = LATENCY
    for name, line in lines.items():
        before, start = len(proxy.http_requests), time.monotonic()
        stor.ctl(*line.split())
        figures[f"{name}: s"] = time.monotonic() - start
        figures[f"{name}: requests"] = len(proxy.http_requests) - before
    proxy.delay = 0
    return figures


def measure(args: argparse.Namespace, stor: Cluster, _: list[Disk]) -> Figures:
    stor.create("history", SIZE)
    target, results = stor.attach("history"), []
    fio.fill(target, SIZE)
    with minio(stor) as proxy:
        (key := stor.dir / "s3-key").write_text(f"{KEY}:{KEY}\n")
        endpoint = f"http://{proxy.address}"
        stor.ctl(
            "remote", "create", "s3", "s3://backups/stor", "--endpoint", endpoint, "--credentials-file", key
        )
        for number in range(1, max(args.backups, FEW + 6) + 1):
            fio.run(
                target, {"rw": "randwrite", "bs": "4k", "size": SIZE, "number_ios": 4, "refill_buffers": 1}
            )
            stor.ctl("backup", "create", f"history@b{number}")
            if number == FEW:
                results.append(jobs(stor, proxy, number))
        results.append(jobs(stor, proxy, number))
    few, many = results
    figures: Figures = {}
    for name, value in few.items():
        figures |= {f"{name} after {FEW}": value, f"{name} after {number}": many[name]}
        figures[f"{name}, {number} / {FEW}"] = quotient(many[name], value)
    return figures
