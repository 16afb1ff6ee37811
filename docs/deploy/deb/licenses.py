"""Prints the licences of the third-party crates that `make build` compiles into the binaries on this machine."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

PACKAGES = ["felix-sdk", "felix-ctrl", "felix-shardcore", "felix-bench"]
LICENCE_NAME = re.compile(r"(^|[-_])((un)?licen[cs]es?|copying|copyright|notices?)($|[-_.])", re.I)
SOURCE_SUFFIXES = {".rs", ".c", ".h", ".py", ".sh"}
INTRODUCTION = """\
The Felix binaries are built from the Rust crates below. Their source is available from crates.io.
The licence and notice files of the crates, and of code that they bundle, follow the list. Each text appears once.
"""


def run(*command: str) -> str:
    result = subprocess.run(command, stdout=subprocess.PIPE, encoding="utf-8", cwd=Path(__file__).parent)
    if result.returncode != 0:
        sys.exit(f"cannot list the third-party crates: `{' '.join(command)}` failed")
    return result.stdout


def licence_files(crate: Path) -> list[Path]:
    """Searches subdirectories too, because -sys crates bundle C libraries that have their own licences."""
    return [
        path
        for path in crate.rglob("*")
        if any(map(LICENCE_NAME.search, path.relative_to(crate).parts))
        and path.suffix not in SOURCE_SUFFIXES
        and path.is_file()
    ]


def main() -> None:
    cargo = os.environ.get("CARGO", "cargo")
    host = run("rustc", "--print", "host-tuple").strip()
    # No --offline: `cargo metadata` also reads the dev-dependencies, which a release build does not download.
    flags = ["--locked", "--features=cli"]
    metadata = json.loads(run(cargo, "metadata", *flags, "--format-version=1", f"--filter-platform={host}"))
    # The metadata's graph includes features that only tests enable, so `cargo tree` selects the crates.
    roots = [f"--package={name}" for name in PACKAGES]
    tree = run(cargo, "tree", *flags, *roots, "--edges=normal", "--prefix=none", "--color=never")
    crates = {(crate["name"], f"v{crate['version']}"): crate for crate in metadata["packages"]}

    lines = [INTRODUCTION]
    # Keyed by the words of a text, so that copies which differ only in white space appear once.
    texts: dict[tuple[str, ...], tuple[str, list[str]]] = {}
    for name, version in sorted({tuple(line.split()[:2]) for line in tree.splitlines() if line}):
        crate = crates[name, version]
        if crate["id"] in metadata["workspace_members"]:
            continue
        directory = Path(crate["manifest_path"]).parent
        files = set(licence_files(directory))
        if crate["license_file"]:
            files.add(directory / crate["license_file"])
        if not files and not crate["license"]:
            sys.exit(f"{name} {version} has neither a licence file nor a licence expression; replace or update it")
        lines.append(f"{name} {version}: {crate['license'] or 'see its licence file'}")
        if not files:
            lines.append("    The crate includes no licence file; the standard text of its licence applies.")
            lines += [f"    Author: {author}" for author in crate["authors"]]
        for path in sorted(files):
            text = path.read_text(encoding="utf-8", errors="replace").rstrip().lstrip("\n")
            _, sources = texts.setdefault(tuple(text.split()), (text, []))
            sources.append(f"{name} {version}: {path.relative_to(directory)}")
    for text, sources in texts.values():
        lines += ["", "#" * 100, *sources, "", text]
    sys.stdout.buffer.write("\n".join([*lines, ""]).encode())


if __name__ == "__main__":
    main()
