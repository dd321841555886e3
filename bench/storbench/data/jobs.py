"""fio and pgbench on Stor, on other builds of Stor, and on its peers.

Every target has a filled volume on the same disk; Stor and Ceph keep two replicas. All targets stay up, and
take turns in short runs of a job. A ratio is the median of the rounds' ratios.

Jobs: randwrite-DEPTH and randread-DEPTH (4 KiB), write-DEPTH and read-DEPTH (128 KiB), through an NBD socket.
randrw and rw mix reads and writes. A suffix such as -64k sets the size, and -flush flushes each write.
With the prefix device-, they use a kernel device, as pgbench does. Those jobs need root and omit the peers.
With the prefix four-, they run on four volumes at once, and omit the peers too.
"""

import argparse
import os
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from .. import cluster, fio, options, paired, table
from ..options import Build, Outcome
from ..process import Failure, note, private_mib, require, resident_mib
from . import comparison, limits, plot, postgres, workloads
from .peers import PEERS

JOBS = (
    "randwrite-1,randwrite-32,randread-1,randread-32,write-16,read-16,"
    "device-randwrite-1,device-randread-32,device-read-16,pgbench"
)


@dataclass(frozen=True)
class Mode:
    """A mode with settings has a cluster of its own. Other builds run only the modes with `all_builds`."""

    title: str
    settings: Mapping[str, str] = field(default_factory=dict)
    all_builds: bool = False


MODES = {
    "plain": Mode("plain", cluster.PLAIN_DATA, all_builds=True),
    "encrypted": Mode("encrypted"),
    "tls": Mode("TLS", all_builds=True),
    "unpolled": Mode("no polling", cluster.NO_POLLING),
    "three": Mode("three replicas", all_builds=True),
    "tenant": Mode("tenant", all_builds=True),
    "unchecked": Mode("no checksums"),
    # The smallest cache has the checksums of 1 GiB.
    "cold": Mode("cold cache", {"STOR_CHECKSUM_CACHE": "1Mi"}),
}
MODE_PAIRS = [
    ("tls", "plain"),
    ("tls", "unpolled"),
    ("tls", "unchecked"),
    ("three", "tls"),
    ("encrypted", "tls"),
    ("cold", "unchecked"),
]


def add_options(parser: argparse.ArgumentParser) -> None:
    paired.add_options(parser)
    add, peers = parser.add_argument, options.some_of([*PEERS, "none"])
    add("--size", type=options.size, default="256m", help="of each volume (default: 256m)")
    add("--jobs", type=workloads.jobs, help=f"comma-separated (default: {JOBS.replace(',', ', ')})")
    add("--modes", type=options.some_of(MODES), help=f"some of {','.join(MODES)} (default: tls)")
    add("--peers", "--peer", type=peers, help="raw,nbdkit,ceph or none (default: those installed)")
    add("--plot", type=Path, metavar="FILE", help="draw the rates as SVG")
    add("--check", action="store_true", help="fail above the limits for memory and CPU time")


def selected_jobs(wanted: list[workloads.Job] | None) -> list[workloads.Job]:
    found = []
    for job in wanted or workloads.jobs(JOBS):
        if job.access in ("device", "database") and os.geteuid():
            missing = "a kernel device needs root"
        elif job.access == "database" and not postgres.programs():
            missing = "PostgreSQL not found (apt-get install postgresql)"
        else:
            found.append(job)
            continue
        if wanted:
            raise Failure(f"{job.name}: {missing}")
        note(f"skipping {job.name}: {missing}")
    return found


def selected_peers(wanted: list[str] | None) -> list[str]:
    found = []
    for name, peer in PEERS.items():
        if wanted is not None and name not in wanted:
            continue
        if not (missing := peer.missing()):
            found.append(name)
        elif wanted is None:
            note(f"skipping {name}: {missing}")
        else:
            raise Failure(f"{name}: {missing}; install it, or leave it out of --peers")
    return found


def label(build: Build, mode: str) -> str:
    return f"{build.name}, {MODES[mode].title}"


def create(stor: cluster.Cluster, volume: str, mode: str, size: int) -> str:
    replicas = 3 if mode == "three" else 2
    if mode == "tenant":
        stor.ctl("tenant", "create", volume)
        stor.ctl("volume", "create", volume, str(size), "--replicas", str(replicas), "--tenant", volume)
    else:
        stor.create(volume, size, replicas, encrypted=mode == "encrypted", checksums=mode != "unchecked")
    return volume


def attach(stack: ExitStack, stor: cluster.Cluster, mode: str, access: str, size: int) -> fio.Target:
    name, count = label(stor.build, mode), 4 if access == "four" else 1
    volumes = [create(stor, f"{mode}-{access}-{index}", mode, size) for index in range(count)]
    if access in ("socket", "four"):
        return fio.together(*(stor.attach(volume, label=name) for volume in volumes))
    return stack.enter_context(stor.device(volumes[0], name))


def memory(stor: cluster.Cluster) -> dict[str, float]:
    """Omits the program from an engine's memory, because all engines of a machine share it."""
    names = {volume["id"]: volume["name"] for volume in stor.api.get("/volumes")["items"]}
    engines = {f"engine {names[volume]}": private_mib(pid) for volume, pid in stor.engines().items()}
    return {name: resident_mib(pid) for name, pid in stor.daemons().items()} | engines


def start_stor(
    stack: ExitStack,
    variants: list[tuple[Build, str]],
    sizes: Mapping[str, int],
    work: Path,
    controllers: int,
) -> tuple[dict[str, list[fio.Target]], cluster.Cluster]:
    """Returns the targets for each kind of access, and the first build's cluster, with TLS if it has one."""
    clusters: dict[str, cluster.Cluster] = {}
    targets = defaultdict(list)
    for build, mode in variants:
        note(f"starting {label(build, mode)}")
        name = label(build, mode if MODES[mode].settings else "tls")
        if name not in clusters:
            clusters[name] = stack.enter_context(
                cluster.start(build, work, MODES[mode].settings, controllers)
            )
        for access, size in sizes.items():
            targets[access].append(attach(stack, clusters[name], mode, access, size))
    return targets, clusters.get(label(variants[0][0], "tls"), next(iter(clusters.values())))


def pairs(builds: list[Build], peers: Collection[str]) -> list[tuple[str, str]]:
    ours, *others = builds
    found = [(label(ours, mode), label(build, mode)) for mode in MODES for build in others]
    found += [(label(ours, mode), label(ours, base)) for mode, base in MODE_PAIRS]
    return found + [(label(ours, mode), peer) for mode in MODES if MODES[mode].all_builds for peer in peers]


def run(args: argparse.Namespace, builds: list[Build], work: Path) -> Outcome:
    require("fio", "fio")
    if args.check:
        if args.jobs or args.modes or args.peers:
            raise Failure("--check selects its jobs, modes and peers; leave out those options")
        args.jobs, args.modes, args.peers = workloads.jobs(limits.JOBS), limits.MODES, [limits.PEER]
    jobs, modes, peers = selected_jobs(args.jobs), args.modes or ["tls"], selected_peers(args.peers)
    ours = {mode: label(builds[0], mode) for mode in modes}
    variants = [
        (build, mode) for mode in modes for build in (builds if MODES[mode].all_builds else builds[:1])
    ]
    sizes = {job.access: postgres.SIZE if job.access == "database" else args.size for job in jobs}
    peers = peers if "socket" in sizes else []
    space = 3 * len(variants) * (sum(sizes.values()) + 3 * sizes.get("four", 0))
    options.require_space(work, space + sum(PEERS[name].space(args.size) for name in peers))
    with ExitStack() as stack:
        # Raft's heartbeats would add to the figures per request, but the memory limit is for a full cluster.
        controllers = len(cluster.CONTROLLERS) if args.check else 1
        targets, stor = start_stor(stack, variants, sizes, work, controllers)
        idle, peer_names = memory(stor), {}
        for name in peers:
            note(f"starting {name}")
            targets["socket"].append(stack.enter_context(PEERS[name].start(work, args.size)))
            peer_names[name] = targets["socket"][-1].name
        note("filling the volumes")
        for access, size in sizes.items():
            for target in targets[access]:
                fio.fill(target, size)
        targets["database"] = [stack.enter_context(postgres.start(device)) for device in targets["database"]]
        results = {job.name: job.compare(args, targets[job.access]) for job in jobs}
        figures = comparison.report(results, pairs(builds, peer_names.values()))
        after = memory(stor)

    rows = [[name, table.number(idle[name]), table.number(after[name])] for name in idle]
    table.show(
        "Memory in MiB: resident for daemons, private for engines",
        ["process", "idle", "after the jobs"],
        rows,
    )
    if args.plot:
        # The raw disk would dwarf the other bars.
        panels = {
            job.title: {
                one.name: results[job.name].median(one.name, "iops")
                for one in targets[job.access]
                if one.servers
            }
            for job in jobs
        }
        args.plot.write_text(plot.bar_charts("Requests per second", panels, ours.values()))
    passed = not args.check or limits.check(idle, results, ours | peer_names)
    return Outcome(figures | {"memory_mib": {"idle": idle, "after": after}}, passed)
