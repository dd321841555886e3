"""The benchmarks of `bench/scale`."""
