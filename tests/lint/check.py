"""Checks all JavaScript, Python and shell files that exempt.txt does not list.

ESLint, ruff and ShellCheck check tests too. tsc and mypy check only files outside `tests` folders.
`tests/run lint scripts` installs these tools, and passes their folder as the only argument.
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent


class Language(Enum):
    """A language, with patterns for its extensions and its interpreters."""

    JAVASCRIPT = r"\.[cm]?js", rb"node(js)?"
    PYTHON = r"\.py", rb"python\d*"
    SHELL = r"\.(ba)?sh", rb"(ba|da)?sh"


class Failure(NamedTuple):
    checker: str
    output: str


def language_of(path: Path) -> Language | None:
    with path.open("rb") as file:
        first_line = file.readline(200)
    for language in Language:
        extension, interpreter = language.value
        if re.fullmatch(extension, path.suffix) or re.match(rb"#! ?/.*\b%b\b" % interpreter, first_line):
            return language
    return None


def find_scripts(root: Path) -> dict[Path, Language]:
    """Skips only what .gitignore names. Asks an empty repository, because `root` may be an unpacked archive."""
    with tempfile.TemporaryDirectory() as empty:
        git = ["git", f"--git-dir={empty}", f"--work-tree={root}"]
        subprocess.run([*git, "init", "--quiet"], check=True)
        names = subprocess.check_output([*git, "ls-files", "-z", "--others", "--exclude-standard"], cwd=root, text=True)
    paths = map(Path, names.split("\0"))
    return {path: language for path in paths if (root / path).is_file() and (language := language_of(root / path))}


def is_source(path: Path) -> bool:
    return "tests" not in path.parent.parts


def run(folder: Path, program: Path | str, *arguments: Path | str) -> Iterator[Failure]:
    result = subprocess.run([program, *arguments], cwd=folder, capture_output=True, text=True)
    if result.returncode != 0:
        yield Failure(Path(program).name, (result.stdout + result.stderr).replace(f"{folder}/", ""))


def check_python(root: Path, tools: Path, files: list[Path]) -> Iterator[Failure]:
    programs = tools / "venv/bin"
    yield from run(root, programs / "ruff", "check", "--no-cache", "--config", HERE / "ruff.toml", *files)
    options = [f"--config-file={HERE / 'mypy.ini'}", f"--cache-dir={tools / 'mypy-cache'}"]
    # One at a time, because mypy refuses two modules with the same name.
    for path in filter(is_source, files):
        yield from run(root, programs / "mypy", *options, path)


def check_javascript(root: Path, tools: Path, files: list[Path], exempt: list[Path]) -> Iterator[Failure]:
    """Checks copies, because tsc needs extensions, and reports errors in imported files unless they opt out."""

    def with_extension(path: Path) -> Path:
        return path if path.suffix else path.with_suffix(".js")

    programs = tools / "node_modules/.bin"
    # Below `tools`, imports find the installed packages.
    with tempfile.TemporaryDirectory(dir=tools) as name:
        folder = Path(name)
        for path in files + exempt:
            text = (root / path).read_bytes()
            if path in exempt:
                # Replaces the shebang, which is valid only on the first line.
                text = re.sub(rb"\A(#!.*\n)?", rb"// @ts-nocheck\n", text)
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / with_extension(path)).write_bytes(text)
        shutil.copy(HERE / "eslint.config.mjs", folder)
        yield from run(folder, programs / "eslint", "--max-warnings=0", *map(with_extension, files))
        sources = [str(with_extension(path)) for path in files if is_source(path)]
        console = [path for path in sources if path.startswith("crates/")]
        scripts = [path for path in sources if path not in console]
        for paths, types in (console, []), (scripts, ["node"]):
            if paths:
                project = {"extends": str(HERE / "tsconfig.json"), "compilerOptions": {"types": types}, "files": paths}
                (folder / "tsconfig.json").write_text(json.dumps(project))
                yield from run(folder, programs / "tsc")


def check(root: Path, tools: Path, exempt: set[Path]) -> Iterator[Failure]:
    scripts = find_scripts(root)
    for path in sorted(exempt - scripts.keys()):
        yield Failure("exempt.txt", f"{path}: there is no such script; remove or correct this entry")

    def select(language: Language, paths: set[Path]) -> list[Path]:
        return sorted(path for path in paths if scripts.get(path) is language)

    new = scripts.keys() - exempt
    if files := select(Language.JAVASCRIPT, new):
        yield from check_javascript(root, tools, files, select(Language.JAVASCRIPT, exempt))
    if files := select(Language.PYTHON, new):
        yield from check_python(root, tools, files)
    if files := select(Language.SHELL, new):
        yield from run(root, "shellcheck", "--norc", "--external-sources", *files)


def main() -> int:
    lines = (HERE / "exempt.txt").read_text().splitlines()
    exempt = {Path(line) for line in lines if line and not line.startswith("#")}
    failures = list(check(HERE.parent.parent, Path(sys.argv[1]).resolve(), exempt))
    for failure in failures:
        print(f"-- {failure.checker}\n{failure.output}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
