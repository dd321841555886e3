"""The requests and the time of backup jobs, after a few backups and after many."""

import argparse
import time

from ... import fio
from ...cluster import Cluster
from ...options import MIB
from ...scenario import Figures, quotient
from .. import minio
from ..delay_proxy import DelayProxy
from ..disks import Disk

FEW, LATENCY, SIZE = 10, 0.02, 4 * MIB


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
    with minio.remote(stor) as proxy:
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
