"""The leader of a large cluster: simulated satellites on the real gRPC protocol, with attached volumes.

Every simulated node has a pool, its own certificate and its own session. One volume for each node is created
and attached through the API, and the others are copies in a prepared catalogue. Volumes have two replicas.
The idle period is long enough by default to include the renewal of all attach tokens. For the leader change,
the leader is killed. A figure of - was not reached within --timeout.
"""

import argparse
import signal
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median

from .. import options, process, scenario
from ..api import Api, ApiError
from ..cluster import CONTROLLERS, Cluster
from . import calls, catalogue

POOL = "simulated"
# In seconds. Longer than the pause before a new leader begins to load.
LOAD_WINDOW = 20
SAMPLES = 9
# A status request costs the leader CPU time, so faster polling would delay what it waits for.
POLL_INTERVAL = 0.25


def add_options(parser: argparse.ArgumentParser) -> None:
    scenario.add_options(parser, passes=1)
    add = parser.add_argument
    add("--nodes", type=options.count, default=1000, help="default: 1000")
    add("--volumes", type=options.count, default=100_000, help="default: 100000")
    add("--idle", type=options.count, default=180, help="seconds for the idle CPU time (default: 180)")
    add("--timeout", type=options.count, default=300, help="seconds for each step (default: 300)")
    add("--simulator", type=Path, metavar="FILE", help="default: stor-simulator in --bin")


def node(number: int) -> str:
    return f"sim{number:04}"


@contextmanager
def simulator(args: argparse.Namespace, stor: Cluster, log: Path) -> Iterator[int]:
    """Registers the nodes and runs their satellites. Yields the simulator's pid when all pools are ready."""
    tokens = {}

    def register(api: Api, number: int) -> object:
        name = node(number)
        api.post("/nodes", {"name": name, "address": f"{name}.invalid", "kind": "storage"})
        tokens[name] = api.post("/join-tokens", {"role": "node", "name": name})["token"]
        return True

    def create_pool(api: Api, number: int) -> object:
        process.require_running(child, log)
        return api.get(f"/nodes/{node(number)}").get("last_seen") and (
            api.post("/pools", {"name": POOL, "node": node(number), "dir": "/simulated"})
        )

    def has_pool(api: Api, number: int) -> object:
        return api.get(f"/pools/{POOL}/nodes/{node(number)}")["state"] == "ready"

    process.note(f"enrolling {args.nodes} nodes")
    calls.in_parallel(stor, range(args.nodes), register)
    nodes = stor.dir / "simulated-nodes"
    nodes.write_text("".join(f"{name} {token}\n" for name, token in sorted(tokens.items())))
    controllers = [controller["peer_address"] for controller in stor.api.get("/controllers")["items"]]
    with process.daemon([args.simulator, nodes, *controllers], log) as child:
        calls.in_parallel(stor, range(args.nodes), create_pool)
        calls.in_parallel(stor, range(args.nodes), has_pool)
        yield child.pid


def attach_one_volume_per_node(stor: Cluster, nodes: int) -> None:
    def create(api: Api, number: int) -> object:
        return api.post(
            "/volumes", {"name": f"v{number}", "size_bytes": options.GIB, "replicas": 2, "pool": POOL}
        )

    def attach(api: Api, number: int) -> object:
        return api.get(f"/volumes/v{number}")["state"] == "healthy" and (
            api.post(f"/volumes/v{number}/attachments", {"node": node(number), "transport": "socket"})
        )

    process.note(f"creating and attaching {nodes} volumes")
    calls.in_parallel(stor, range(nodes), create)
    calls.in_parallel(stor, range(nodes), attach)


def is_settled(api: Api, volumes: int) -> bool:
    """Whether every node has reported to this leader, and every volume is healthy."""

    def check() -> bool:
        status = api.get("/status")
        nodes = status["nodes"]
        return bool(
            status["volumes"].get("healthy") == volumes and nodes["storage_online"] == nodes["storage"]
        )

    return calls.despite_overload(check)


def latency_ms(api: Api, paths: list[str]) -> float | None:
    times = []
    for path in paths:
        start = time.monotonic()
        try:
            api.raw("GET", path)
        except ApiError as error:
            process.note(str(error))
            return None
        times.append((time.monotonic() - start) * 1e3)
        # Requests in quick succession could be answered from a cache.
        time.sleep(1)
    return median(times)


def latencies(stor: Cluster, nodes: int) -> scenario.Figures:
    pages = [f"/volumes?after=v{nodes * index // SAMPLES}" for index in range(SAMPLES)]
    with closing(Api(stor.socket(calls.leader(stor)))) as api:
        return {
            "page of 500 volumes (the default), ms": latency_ms(api, pages),
            "page of 100 volumes, ms": latency_ms(api, [f"{page}&limit=100" for page in pages]),
            "status, ms": latency_ms(api, ["/status"] * SAMPLES),
        }


def leader_change(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    old = calls.leader(stor)
    survivor = next(name for name in CONTROLLERS if name != old)
    with closing(Api(stor.socket(survivor))) as api:

        def accepts_change() -> bool:
            return calls.despite_overload(lambda: api.post("/classes", {"name": "probe", "replicas": 2}))

        start = time.monotonic()
        stor.stop_daemon(old, signal.SIGKILL)
        figures: scenario.Figures = {}
        for name, condition in (
            ("a change is accepted", accepts_change),
            ("all volumes are healthy", lambda: is_settled(api, args.volumes)),
        ):
            is_met = process.time_until(name, condition, args.timeout, POLL_INTERVAL) is not None
            figures[f"leader change: s until {name}"] = time.monotonic() - start if is_met else None
    return figures


def measure(args: argparse.Namespace, stor: Cluster) -> scenario.Figures:
    log = stor.dir / "simulator.log"
    with simulator(args, stor, log) as simulator_pid:
        attach_one_volume_per_node(stor, args.nodes)
        process.note(f"copying them to {args.volumes} volumes")
        catalogue.multiply_volumes(stor, args.nodes, args.volumes)
        started = process.time_until(
            "healthy volumes", lambda: is_settled(stor.api, args.volumes), args.timeout, 1
        )
        figures: scenario.Figures = {"start of all controllers: s until all volumes are healthy": started}
        if started is None:
            return figures

        lost = log.read_text().count("session lost")
        pids = calls.roles(stor)
        # A new leader loads the desired state of one node after another, which keeps a core busy.
        figures[f"then: s until {LOAD_WINDOW} s below one core"] = process.time_until(
            "the leader's start", lambda: calls.idle_cores(pids, LOAD_WINDOW)["leader"] < 1, args.timeout, 0
        )
        process.note(f"idling for {args.idle} s")
        cores = calls.idle_cores(pids | {"simulator": [simulator_pid]}, args.idle)
        figures |= {f"idle cores, {role}": cores[role] for role in ("leader", "followers", "simulator")}
        figures["leader MiB, idle"] = process.resident_mib(pids["leader"][0])
        figures |= latencies(stor, args.nodes)
        figures["leader MiB at the peak"] = process.resident_mib(pids["leader"][0], peak=True)
        figures["sessions lost meanwhile"] = log.read_text().count("session lost") - lost
        return figures | leader_change(args, stor)


def run(args: argparse.Namespace, builds: list[options.Build], work: Path) -> options.Outcome:
    args.simulator = (args.simulator or builds[0].programs / "stor-simulator").resolve()
    if not args.simulator.exists():
        raise process.Failure(f"no {args.simulator}: build it (cargo build --release --workspace)")
    if not 2 <= args.nodes <= args.volumes:
        raise process.Failure("--nodes must be at least 2, and at most --volumes")
    title = f"{args.nodes:,} simulated satellites with {args.volumes:,} attached volumes"
    return scenario.compare(title, measure, args, builds, work)
