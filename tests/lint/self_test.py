"""Tests that each checker of check.py rejects a bad new file and accepts a good one. Takes the same argument."""

import sys
import tempfile
import unittest
from pathlib import Path

from check import Failure, check

NODE, PYTHON, SHELL = "#!/usr/bin/env node\n", "#!/usr/bin/env python3\n", "#!/bin/sh\n"
UNTYPED_JS = "export const same = (value) => value;\n"
UNTYPED_PYTHON = "def same(value):\n    return value\n"

EXEMPT = {
    "crates/a/src/old.js": UNTYPED_JS + "export const count = 1;\nundefinedName();\n",
    "benches/old.py": "import os\nCOUNT = 1\n" + UNTYPED_PYTHON,
    "benches/old-shell": SHELL + "echo $1\n",
}
GOOD = {
    "crates/a/src/good.js": "import { same } from './old.js';\ndocument.title = same('a');\n",
    "benches/good-node": NODE + "console.log(require('node:path').resolve(process.argv[1]));\n",
    "benches/good-python": PYTHON + "print(1)\n",
    "benches/good.py": "from old import COUNT\n\nprint(COUNT)\n",
    "benches/good-shell": SHELL + 'echo "$1"\n',
    "tests/untyped.js": UNTYPED_JS,
    "tests/untyped.py": UNTYPED_PYTHON,
}
# The text of each file, and the checkers that must reject it.
BAD = {
    "crates/a/src/untyped.js": (UNTYPED_JS, {"tsc"}),
    "crates/a/src/misuse.js": ("import { count } from './old.js';\ncount.trim();\n", {"tsc"}),
    "crates/a/src/not-node.js": ("process.exit();\n", {"eslint", "tsc"}),
    "benches/bad-node": (NODE + "undefinedName();\n", {"eslint", "tsc"}),
    "benches/bad-python": (PYTHON + "undefined_name()\n", {"ruff", "mypy"}),
    "benches/untyped.py": (UNTYPED_PYTHON, {"mypy"}),
    "benches/bad-shell": (SHELL + "echo $1\n", {"shellcheck"}),
    "tests/bad.js": ("undefinedName();\n", {"eslint"}),
    "tests/bad.py": ("undefined_name()\n", {"ruff"}),
    "tests/bad.sh": ("# shellcheck shell=sh\necho $1\n", {"shellcheck"}),
}


def check_repository(files: dict[str, str]) -> list[Failure]:
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        for path, text in files.items():
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_text(text)
        return list(check(root, Path(sys.argv[1]).resolve(), set(map(Path, EXEMPT))))


class Checkers(unittest.TestCase):
    def test_good_and_exempt_files_are_accepted(self) -> None:
        self.assertEqual(check_repository(EXEMPT | GOOD), [])

    def test_bad_files_are_rejected(self) -> None:
        failures = check_repository(EXEMPT | {path: text for path, (text, _) in BAD.items()})
        for path, (_, expected) in BAD.items():
            with self.subTest(path):
                self.assertEqual({checker for checker, output in failures if path in output}, expected, failures)

    def test_an_exempt_file_must_exist(self) -> None:
        self.assertEqual([failure.checker for failure in check_repository({})], ["exempt.txt"] * len(EXEMPT))


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
