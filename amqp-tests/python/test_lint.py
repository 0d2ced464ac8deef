"""scripts/lint fails for a finding of each of its tools, but not for one in an exempt file."""

import shutil
import subprocess
from pathlib import Path

import pytest
from brokers import ROOT

ASSETS = "crates/management/src/ui/assets"
UNTYPED_PYTHON = "def double(number):\n    return 2 * number\n"
UNTYPED_JAVASCRIPT = "export function double(number) {\n    return 2 * number;\n}\n"
WRONG_PRINTF = 'package main\n\nimport "fmt"\n\nfunc report() { fmt.Printf("%d", "text") }\n'
GO_MODULE = {"tool/go.mod": "module example\n\ngo 1.27\n"}

# For each check, files in which only that check finds something.
BAD_FILES = {
    "ruff check": {"amqp-tests/test_unused.py": "import os\n"},
    "ruff format": {"tool/spaces": "#!/usr/bin/env python3\nprint( 1 )\n"},
    "mypy": {"tool/untyped-script": f"#!/usr/bin/env python3\n{UNTYPED_PYTHON}"},
    "biome lint": {"tool/stop.test.js": "debugger;\n"},
    "biome format": {f"{ASSETS}/spaces.js": "export const  one = 1;\n"},
    "tsc": {"tool/untyped.js": UNTYPED_JAVASCRIPT},
    "shellcheck": {"tool/unquoted": "#!/bin/sh\nls $1\n"},
    "go vet": {"tool/report_test.go": WRONG_PRINTF},
}
ALL_BAD_FILES = {name: text for files in BAD_FILES.values() for name, text in files.items()}


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A repository without commits that has only what the script needs, all of it exempt."""
    names = ["scripts/lint", "scripts/env.sh", "scripts/rocksdb.sh", ".cargo/unity-c++", ".python-version", "ruff.toml"]
    names += ["amqp-tests/python/requirements.txt", "amqp-tests/ui/requirements.txt", "crates/management/src/ui/biome.jsonc"]
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "scripts/lint-exempt.txt").write_text("".join(f"{name}\n" for name in names))
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    write(tmp_path, GO_MODULE)
    return tmp_path


def write(checkout: Path, files: dict[str, str], *, is_exempt: bool = False) -> None:
    for name, text in files.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(text)
        if text.startswith("#!"):
            (checkout / name).chmod(0o755)
    if is_exempt:
        with open(checkout / "scripts/lint-exempt.txt", "a") as exempt:
            exempt.writelines(f"{name}\n" for name in files)


def lint(checkout: Path, *arguments: str) -> tuple[int, str]:
    command = [str(checkout / "scripts/lint"), *arguments]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    return done.returncode, done.stdout


@pytest.mark.parametrize("check", BAD_FILES)
def test_a_finding_in_a_new_file_fails(checkout: Path, check: str) -> None:
    write(checkout, BAD_FILES[check])
    code, printed = lint(checkout)
    assert code == 1 and f"these checks have failed: {check}\n" in printed, printed
    assert all(Path(name).name in printed for name in BAD_FILES[check]), printed


def test_exempt_and_ignored_files_are_not_checked(checkout: Path) -> None:
    write(checkout, ALL_BAD_FILES, is_exempt=True)
    write(checkout, {".gitignore": "/generated/\n", "generated/unused.py": "import os\n"})
    assert lint(checkout) == (0, "")


def test_a_new_file_may_use_exempt_files_and_a_test_needs_no_types(checkout: Path) -> None:
    old = {"tool/old.py": UNTYPED_PYTHON, "tool/old.js": UNTYPED_JAVASCRIPT, f"{ASSETS}/old.js": UNTYPED_JAVASCRIPT}
    write(checkout, {**old, "tool/old.go": WRONG_PRINTF, "tool/old.sh": "ls $1\n"}, is_exempt=True)
    new = {
        "tool/new.py": "import old\n\nprint(old.double(1))\n",
        "tool/new.js": "import amqp from 'amqplib';\nimport { double } from './old.js';\n\namqp.connect(double(process.pid));\n",
        f"{ASSETS}/new.js": "import { double } from './old.js';\n\ndocument.title = String(double(1));\n",
        "tool/new.go": "package main\n\nfunc main() { report() }\n",
        "tool/new.sh": "#!/bin/sh\n. tool/old.sh\n",
        "tool/test_double.py": UNTYPED_PYTHON,
        "tool/double.test.js": UNTYPED_JAVASCRIPT,
    }
    write(checkout, new)
    code, printed = lint(checkout)
    assert code == 0, printed


def test_only_new_files_are_formatted(checkout: Path) -> None:
    untidy = {"py": "print( 1 )\n", "js": 'console.log( "a" )\n', "go": "package  main\n"}
    write(checkout, {f"tool/old.{suffix}": text for suffix, text in untidy.items()}, is_exempt=True)
    write(checkout, {f"tool/new.{suffix}": text for suffix, text in untidy.items()})
    code, printed = lint(checkout, "--format")
    assert code == 0, printed
    assert {suffix: (checkout / f"tool/old.{suffix}").read_text() for suffix in untidy} == untidy
    formatted = [(checkout / f"tool/new.{suffix}").read_text() for suffix in untidy]
    assert formatted == ["print(1)\n", "console.log('a');\n", "package main\n"]
