"""The modules of `benches/cluster` and `benches/operations.py`."""
