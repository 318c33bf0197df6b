"""The code that the scripts in `benches` share. It needs Linux and Python 3.15."""
