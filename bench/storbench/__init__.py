"""Shared code of `bench/run` and `bench/scale`. It uses only the standard library."""
