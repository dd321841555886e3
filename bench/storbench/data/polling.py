"""CPU time of an idle volume and of many lightly loaded volumes, with polling and without.

The clusters take turns. The idle volume has just had a burst of reads, which makes its event loops poll. The
light load is 4 KiB reads and writes in equal shares at random times, the same for each cluster. The CPU time
is that of the satellites and engines.
"""

import argparse
import random
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median

from .. import cluster, nbd, options, paired, process, table

SIZE = 16 * options.MIB
# The blocks in use in each volume. They are written beforehand.
BLOCKS = 32
BURST_REQUESTS = 200


def add_options(parser: argparse.ArgumentParser) -> None:
    paired.add_options(parser, rounds=10, seconds=1)
    parser.add_argument("--volumes", type=options.count, default=50, help="default: 50")
    parser.add_argument("--iops", type=options.count, default=10, help="of each volume (default: 10)")


class Volumes:
    """The attached volumes of one cluster."""

    def __init__(self, stack: ExitStack, stor: cluster.Cluster) -> None:
        self.stack, self.stor, self.random = stack, stor, random.Random(1)
        self.clients: list[nbd.Client] = []

    def grow_to(self, count: int) -> None:
        for number in range(len(self.clients), count):
            self.stor.create(f"v{number}", SIZE)
            client = self.stack.enter_context(closing(nbd.Client(self.stor.attach(f"v{number}"))))
            for block in range(BLOCKS):
                client.request(nbd.WRITE, block)
            self.clients.append(client)

    def cpu_ms_per_second(self, seconds: float, requests: int) -> float:
        nodes = (*cluster.STORAGE_NODES, cluster.CLIENT)
        pids = [*map(self.stor.pid, nodes), *self.stor.engines().values()]
        times = sorted(self.random.uniform(0, seconds) for _ in range(requests))
        before, start = process.cpu_seconds(pids), time.monotonic()
        for due in times:
            time.sleep(max(0, start + due - time.monotonic()))
            command = self.random.choice((nbd.READ, nbd.WRITE))
            self.random.choice(self.clients).request(command, self.random.randrange(BLOCKS))
        if (late := time.monotonic() - start - seconds) > seconds / 10:
            process.note(
                f"the load ended {late:.2f} s late, so it is not light for this machine; lower --iops"
            )
        time.sleep(max(0, -late))
        return (process.cpu_seconds(pids) - before) / seconds * 1e3

    def idle(self, args: argparse.Namespace) -> float:
        for _ in range(BURST_REQUESTS):
            self.clients[0].request(nbd.READ, 0)
        return self.cpu_ms_per_second(args.seconds, 0)

    def loaded(self, args: argparse.Namespace) -> float:
        return self.cpu_ms_per_second(args.seconds, round(args.volumes * args.iops * args.seconds))


def compare(title: str, runs: Mapping[str, Callable[[], float]], rounds: int) -> dict[str, list[float]]:
    got = paired.alternate(runs, rounds)
    ours = next(iter(got))
    rows = [
        [name, table.number(median(cpu)), "" if name == ours else str(paired.ratio(got[ours], cpu) or "-")]
        for name, cpu in got.items()
    ]
    table.show(title, ["target", "CPU ms per second", f"{ours} / target (95 % interval)"], rows)
    return got


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    variants: dict[str, tuple[options.Build, dict[str, str]]] = {build.name: (build, {}) for build in builds}
    variants[f"{builds[0].name}, no polling"] = (builds[0], cluster.NO_POLLING)
    figures = {}
    with ExitStack() as stack:
        clusters = {
            name: Volumes(stack, stack.enter_context(cluster.start(build, work, settings, controllers=1)))
            for name, (build, settings) in variants.items()
        }
        for title, count, load in (
            ("One idle volume", 1, Volumes.idle),
            (
                f"{args.volumes} volumes with {args.iops} requests per second each",
                args.volumes,
                Volumes.loaded,
            ),
        ):
            for volumes in clusters.values():
                volumes.grow_to(count)
            runs = {name: partial(load, volumes, args) for name, volumes in clusters.items()}
            figures[load.__name__] = compare(title, runs, args.rounds)
    return options.Outcome(figures)
