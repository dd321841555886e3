"""The limits of `bench/run --check`."""

from collections.abc import Mapping

from .. import table
from .comparison import Comparison

JOBS = "randwrite-1,randwrite-32"
MODES = ["encrypted", "tls", "unpolled"]
PEER = "raw"
# MiB of an idle process, by the first letter of its name: controller, storage node, client node, engine.
MEMORY_MIB = {"c": 40, "s": 30, "k": 30, "e": 1.5}
# The CPU time of a request for fio and the servers together, divided by that of another target.
# At depth 1, polling turns waiting into CPU time, which would hide the cost of the request.
CPU_RATIOS = {
    ("randwrite-1", "unpolled", PEER): 20.0,
    ("randwrite-32", "tls", PEER): 20.0,
    ("randwrite-1", "encrypted", "tls"): 1.15,
    ("randwrite-32", "encrypted", "tls"): 1.15,
}


def check(memory: Mapping[str, float], jobs: Mapping[str, Comparison], names: Mapping[str, str]) -> bool:
    """Prints each figure with its limit. `names` has the target of each mode and peer."""
    checks: list[tuple[str, str, float, bool]] = []
    for name, mib in memory.items():
        checks.append((f"{name}, MiB", table.number(mib), MEMORY_MIB[name[0]], mib <= MEMORY_MIB[name[0]]))
    for (job, mode, base), limit in CPU_RATIOS.items():
        ratio = jobs[job].ratio(names[mode], names[base], "cpu_us")
        is_met = ratio is not None and ratio.median <= limit
        checks.append((f"{job}, CPU of {mode} / {base}", str(ratio or "-"), limit, is_met))
    rows = [
        [name, found, f"{limit:g}", "ok" if is_met else "FAILED"] for name, found, limit, is_met in checks
    ]
    table.show("Limits", ["figure", "measured", "limit", "result"], rows)
    return all(is_met for *_, is_met in checks)
