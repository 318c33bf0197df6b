"""The modules of `benches/cluster`."""
