"""The limits of `bench/run --check`. Each function yields the violations."""

from collections.abc import Iterator, Mapping

from ..fio import Result

# MiB of an idle process, by the first letter of its name: controller, storage node, client node, engine.
# 8.5 MiB of an engine are the program, which all engines of a machine share.
RESIDENT_MIB = {"c": 40, "s": 30, "k": 30, "e": 10}
# CPU µs of a replicated 4 KiB write with TLS, for fio and the servers together, by job.
WRITE_US = {"randwrite-1": 265, "randwrite-32": 62}
# The share that volume encryption may add to that.
ENCRYPTION_OVERHEAD = 0.15


def memory(resident: Mapping[str, float]) -> Iterator[str]:
    for name, found in resident.items():
        if found > (limit := RESIDENT_MIB[name[0]]):
            yield f"{name} takes {found:.1f} MiB idle; the limit is {limit}"


def write(job: str, tls: Result, encrypted: Result | None) -> Iterator[str]:
    cpu = tls.fio_us + tls.server_us
    if job in WRITE_US and cpu > WRITE_US[job]:
        yield f"{job} takes {cpu:.1f} µs of CPU with fio; the limit is {WRITE_US[job]}"
    if encrypted and (added := (encrypted.fio_us + encrypted.server_us) / cpu - 1) > ENCRYPTION_OVERHEAD:
        yield f"encryption adds {added:.0%} to {job}; the limit is {ENCRYPTION_OVERHEAD:.0%}"
