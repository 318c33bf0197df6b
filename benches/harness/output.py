"""Prints results as lines and as Markdown tables."""

from collections.abc import Sequence
from statistics import median


def say(*words: object) -> None:
    print(*words, flush=True)


def row(*cells: object) -> None:
    say("|" + "".join(" |" if cell == "" else f" {cell} |" for cell in cells))


def header(*titles: str) -> None:
    row(*titles)
    say("|" + "---|" * len(titles))


def spread(values: Sequence[float], form: str = ".2f") -> str:
    """The median and the range."""
    return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"
