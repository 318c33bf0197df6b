"""The common parts of the scripts' command lines."""

from argparse import ArgumentParser, Namespace, RawDescriptionHelpFormatter
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = str(ROOT / "target")
RELEASE = str(ROOT / "target/release/sluice")


def new_parser(description: str | None, epilog: str | None = None) -> ArgumentParser:
    return ArgumentParser(description=description, epilog=epilog, formatter_class=RawDescriptionHelpFormatter)


def variables(assignments: list[str]) -> dict[str, str]:
    """Parses words of the form NAME=VALUE."""
    return dict(one.split("=", 1) for one in assignments)


def builds(options: Namespace) -> Iterator[tuple[str, Namespace]]:
    """The label of each --build, and options with its program in `broker` and its variables in `set`."""
    for name, program, *assignments in options.build:
        yield name, Namespace(**{**vars(options), "broker": program, "set": options.set + assignments})
