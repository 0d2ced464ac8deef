"""scripts/prepare-release replaces exact passages of the documents, so an edit of such a passage must fail here."""

import pathlib
import re
import shutil
import subprocess
import tomllib

import pytest

ROOT = pathlib.Path(__file__).resolve().parents[2]
UNPUBLISHED = r"(?i)no (release|download)\b|(no \w+ (is|are)|are not|nothing is) published( yet|\.)"


@pytest.fixture
def checkout(tmp_path):
    for folder in ["deploy", "docs", "scripts", "testkits"]:
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("*.png", "target"))
    for file in ["Cargo.lock", "Cargo.toml", "README.md"]:
        shutil.copy(ROOT / file, tmp_path)
    (tmp_path / "CHANGELOG.md").write_text("## 9.0.0 (not released yet)\n")
    return tmp_path


def prepare(checkout, version):
    return subprocess.run([checkout / "scripts/prepare-release", version, "Example/warren"], capture_output=True, text=True)


def test_a_release_after_its_candidate_has_one_version_and_announces_its_downloads(checkout):
    for version in ["9.0.0-rc.1", "9.0.0"]:
        result = prepare(checkout, version)
        assert result.returncode == 0, result.stderr

    package = tomllib.loads((checkout / "Cargo.toml").read_text())["workspace"]["package"]
    assert (package["version"], package["repository"]) == ("9.0.0", "https://github.com/Example/warren")
    locked = tomllib.loads((checkout / "Cargo.lock").read_text())["package"]
    assert all((crate["version"] == "9.0.0") == ("source" not in crate) for crate in locked)
    assert "\nversion: 9.0.0\n" in (checkout / "deploy/helm/Chart.yaml").read_text()
    assert re.fullmatch(r"## 9\.0\.0 \([\d-]{10}\)\n", (checkout / "CHANGELOG.md").read_text())
    installing = (checkout / "docs/guides/installing.md").read_text()
    assert "cargo install --locked --git https://github.com/Example/warren warren\n" in installing and "`URL`" not in installing
    pages = [checkout / "README.md", *checkout.glob("docs/guides/*.md"), *checkout.glob("docs/tutorials/*.md")]
    assert [page.name for page in pages if re.search(UNPUBLISHED, page.read_text())] == []


def test_a_failed_preparation_changes_nothing(checkout):
    (checkout / "CHANGELOG.md").write_text("## 0.0.1 (2026-01-01)\n")
    result = prepare(checkout, "9.0.0")
    assert result.returncode == 1 and "CHANGELOG.md" in result.stderr
    assert (checkout / "Cargo.toml").read_text() == (ROOT / "Cargo.toml").read_text()
