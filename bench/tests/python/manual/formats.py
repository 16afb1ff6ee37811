"""Copies layouts from the Rust sources into the format pages. Run this file to rewrite those pages.

A page marks each generated part with `<!-- KIND ARGUMENTS -->` and `<!-- end -->`. The kinds are the keys of `PARTS`.
"""

import pathlib
import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

ROOT = pathlib.Path(__file__).resolve().parents[4]
FORMAT_PAGES = [ROOT / f"docs/reference/{name}.md" for name in ("log-layouts", "wire-format")]
COMMENT = r"((?: *///.*\n)*)"


class Field(NamedTuple):
    name: str
    kind: str
    optional: bool
    meaning: str


def for_manual(rustdoc: str) -> str:
    """Removes rustdoc's links, the references to modules, and the types that qualify constants."""
    text = re.sub(r"\[([^]]+)\](?:\([\w:]+\))?", r"\1", rustdoc)
    text = re.sub(r" \(`\w+(?:::[a-z_]+)+`\)", "", text)
    return re.sub(r"\b(?:Features|Flags)::", "", text)


def sentence(comment: str) -> str:
    return for_manual(" ".join(line.strip(" /") for line in comment.splitlines())).removesuffix(".")


def table(columns: list[str], rows: Iterable[list[str]]) -> str:
    lines = ["| " + " | ".join(row) + " |" for row in [columns, *rows]]
    assert len(lines) > 1, f"found no rows for {columns}"
    return "\n".join([lines[0], "|---" * len(columns) + "|", *lines[1:]]).replace("|  |", "| |")


def header(path: str) -> str:
    """A module's documentation. Of its first paragraph, which is for developers, only a layout is kept."""
    lines = re.findall(r"^//! ?(.*)", (ROOT / path).read_text(), re.M)
    summary, _, details = "\n".join(lines).partition("\n\n")
    layout = re.search(r"^Owns: (?:the|their|its) (layout[:,] .*?)(?=\nInvariants|\nNot here|\Z)", summary, re.M | re.S)
    return for_manual("\n\n".join([f"The {layout[1]}" if layout else "", details]).strip())


def struct_fields(text: str, name: str) -> list[Field]:
    declaration = rf"^( *)pub(?:\(crate\))? struct {name}(?:<'a>)? (?:\[([\w, ]+)\] )?{{\n(.*?)^\1}}"
    ((_, names, body),) = re.findall(declaration, text, re.M | re.S)
    member = COMMENT + r"((?: *#\[[^]]*\]\n)*) *pub(?:\(crate\))? (\w+): (.*),"
    # `with_names!` declares the members in brackets.
    return [Field(field, "Cow<'a, str>", False, "") for field in re.findall(r"\w+", names)] + [
        Field(field, kind, "default" in attributes or kind.startswith("Option<"), sentence(comment))
        for comment, attributes, field, kind in re.findall(member, body)
        if "serde(skip)" not in attributes
    ]


def fields(path: str, name: str) -> str:
    found = struct_fields((ROOT / path).read_text(), name)
    return table(["Field", "Type", "Notes"], ([f"`{field.name}`", f"`{field.kind}`", field.meaning] for field in found))


def flags() -> str:
    found = re.findall(COMMENT + r" *pub const (\w+): Self = Self\((0x\w+)\)", (ROOT / "wire/src/flags.rs").read_text())
    rows = ([f"`{bit}`", f"`{name}`", sentence(text)] for text, name, bit in found if int(bit, 16).bit_count() == 1)
    return table(["Bit", "Name", "Meaning"], rows)


def features() -> str:
    found = re.findall(COMMENT + r" *(\w+) = \((\w+), (\w+)\);", (ROOT / "wire/src/features.rs").read_text())
    bits = sorted((int(high, 16) << 32 | int(low, 16), name, text) for text, name, low, high in found if low != high)
    rows = ([str(bit.bit_length() - 1), f"`{name}`", sentence(text)] for bit, name, text in bits)
    return table(["Bit", "Name", "Meaning"], rows)


def messages() -> str:
    text = "".join(path.read_text() for path in sorted(ROOT.glob("wire/src/client/**/*.rs")))
    rows = []
    for comment, body, name in re.findall(COMMENT + r'    \w+(?:\((?:Box<)?(\w+).*\))? = "(\w+)";', text):
        members = struct_fields(text, body) if body else []
        listed = ", ".join(f"`{field.name}`{'?' * field.optional}" for field in members)
        rows.append([f"`{name}`", sentence(comment), listed])
    return table(["`type`", "Meaning", "Fields"], rows)


def limits() -> str:
    values = {"U8_MAX": 255, "U16_MAX": 65_535}
    rows: list[list[str]] = []
    text = (ROOT / "wire/src/limits.rs").read_text()
    for comment, name, rust in re.findall(COMMENT + r"pub const (\w+): \w+ = (.*);", text):
        python = re.sub(r"u(\d+)::MAX", r"U\1_MAX", rust).replace(" as usize", "").replace("/", "//")
        values[name] = eval(python, {"__builtins__": {}}, values)
        rows.append([f"`{name}`", f"{values[name]:,}", sentence(comment)])
    return table(["Limit", "Value", "Meaning"], rows)


PARTS: dict[str, Callable[..., str]] = {
    part.__name__: part for part in (header, fields, flags, features, messages, limits)
}


def generated(page: pathlib.Path) -> str:
    def filled(part: re.Match[str]) -> str:
        kind, *arguments = part[1].split()
        text = PARTS[kind](*arguments)
        assert text, f"{part[1]} is empty"
        return f"<!-- {part[1]} -->\n{text}\n<!-- end -->"

    return re.sub(r"^<!-- (.*) -->\n(?s:.*?)<!-- end -->", filled, page.read_text(), flags=re.M)


if __name__ == "__main__":
    for format_page in FORMAT_PAGES:
        format_page.write_text(generated(format_page))
