"""The write rate over time while one replica answers late.

A volume is written with 4 KiB at depth 1. The node of one replica advertises the address of a proxy, which
delays its responses. The proxy also lowers the rate before the delay.
"""

import argparse
import random
import time
from contextlib import closing
from pathlib import Path

from .. import fio, nbd, options, process, scenario
from ..cluster import Cluster
from .delay_proxy import DelayProxy

VOLUME = "slow"
SIZE = 64 * options.MIB
SECONDS_BEFORE = 3
SECONDS_PER_ROW = 5


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser, passes=1)
    add = parser.add_argument
    add("--delay", type=options.count, default=200, help="in milliseconds (default: 200)")
    add("--seconds", type=options.count, default=70, help="with the delay (default: 70)")
    add("--replicas", type=int, choices=(2, 3), default=3, help="default: 3")
    add(
        "--rejoin",
        type=options.count,
        metavar="SECONDS",
        help="then wait this long for all replicas to be in sync",
    )


def completions(client: nbd.Client, seconds: int) -> list[int]:
    """Writes, and returns the number of writes that completed in each second."""
    start, writes = time.monotonic(), [0] * seconds
    while True:
        client.request(nbd.WRITE, random.randrange(client.blocks))
        if (second := int(time.monotonic() - start)) >= seconds:
            return writes
        writes[second] += 1


def timeline(
    args: argparse.Namespace, stor: Cluster, client: nbd.Client, proxy: DelayProxy
) -> scenario.Figures:
    before = sum(completions(client, SECONDS_BEFORE)) / SECONDS_BEFORE
    proxy.delay = args.delay / 1e3
    writes = completions(client, args.seconds)
    figures: scenario.Figures = {"writes per second before": before}
    for start in range(0, args.seconds, SECONDS_PER_ROW):
        row = writes[start : start + SECONDS_PER_ROW]
        figures[f"writes per second, {start} to {start + len(row)} s"] = sum(row) / len(row)
    recovered = (second for second, count in enumerate(writes, start=1) if count >= before / 2)
    figures["until half the rate is back, s"] = next(recovered, None)
    figures["replicas in sync at the end"] = stor.replica_states(VOLUME).count("in-sync")
    proxy.delay = 0

    def has_rejoined() -> bool:
        completions(client, 1)
        return stor.replica_states(VOLUME) == ["in-sync"] * int(args.replicas)

    if args.rejoin:
        figures["until all are in sync again, s"] = process.time_until(
            "the replica", has_rejoined, args.rejoin, 0
        )
    return figures


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    stor.create(VOLUME, SIZE, args.replicas)
    node = stor.volume(VOLUME)["replicas"][-1]["node"]

    def address() -> str:
        return str(stor.api.get(f"/nodes/{node}").get("data_address"))

    with closing(DelayProxy(int(address().rpartition(":")[2]))) as proxy:
        stor.stop_daemon(node)
        stor.env["STOR_DATA_ADDRESS"] = proxy.address
        stor.start_daemon(node)
        process.wait_for(
            f"{node} to advertise the proxy", lambda: address() == proxy.address and stor.is_ready(), 60
        )
        target = stor.attach(VOLUME)
        fio.fill(target, SIZE)
        process.wait_for("the replicas", lambda: set(stor.replica_states(VOLUME)) == {"in-sync"}, 60)
        with closing(nbd.Client(target)) as client:
            return timeline(args, stor, client, proxy)


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    title = f"One of {args.replicas} replicas answers {args.delay} ms late"
    return scenario.compare(title, measure, args, builds, work)
