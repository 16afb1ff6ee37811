"""Fails if felix-sdk, or a felix-wire type it exposes, lost or changed anything that was released.

Reads the output of `cargo doc`, which has every signature and trait implementation, auto traits included.
Usage: public_api.py DOC_DIRECTORY [--record]. Record only from the documentation of the last release.
"""

import html
import pathlib
import re
import sys

RELEASED = pathlib.Path(__file__).resolve().parents[1] / "sdk/tests/released-api.txt"
# Wire types that the SDK re-exports are documented as its own; ShardIndex appears only in a signature.
EXPOSED = re.compile(r"felix_sdk::(?!Bytes$)|felix_wire::id::ShardIndex$")
AUTO_TRAIT = re.compile(r"impl(?:<.*?>)? (Send|Sync|Unpin|UnwindSafe|RefUnwindSafe) for")


def texts(pattern: str, page: str) -> list[str]:
    """The plain text of each match, independent of line wrapping."""
    found = []
    for markup in re.findall(pattern, page, re.S):
        markup = re.sub(r"<summary.*?</summary>|ⓘ|<div[^>]*>", " ", markup)
        text = " ".join(html.unescape(re.sub(r"<[^>]*>", "", markup)).split())
        found.append(text.replace("( ", "(").replace(", )", ")"))
    return found


def promises(page: str) -> list[str]:
    """What a program can rely on in one item's page."""
    page, _, auto = page.partition('id="blanket-implementations"')[0].partition('id="synthetic-implementations"')
    page, _, traits = page.partition('id="trait-implementations"')
    page = page.partition('id="deref-methods')[0]
    header = r'<h[34] class="code-header">(.*?)</h[34]>'
    declaration = texts(r'<pre class="rust item-decl">(.*?)</pre>', page)[0]
    found = texts(header, page)
    # An exhaustive type is compared whole, since a new field or variant breaks its users.
    if "#[non_exhaustive]pub" in declaration or "/* private fields */ }" in declaration:
        declaration, _, body = declaration.partition(" {")
        found += re.findall(r"\w+ \{.*?\}", body) + texts(r'<span id="structfield\..*?</a>(.*?)</span>', page)
    found.append(declaration.partition(" = ")[0] if re.match(r"pub const [A-Z]", declaration) else declaration)
    found += [text for text in texts(header, traits) if text.startswith(("impl", "type"))]
    # An explicit, unconditional implementation keeps the promise of an automatic one.
    explicit = [text for text in texts(header, traits) if text.startswith("impl ")]
    found += [match[1] for match in map(AUTO_TRAIT.match, texts(header, auto) + explicit) if match]
    # Parameter names are not part of a signature.
    return [re.sub(r"\b[a-z_]\w*: ", "", text) if " fn " in text else text for text in found]


def items(crate: pathlib.Path) -> dict[str, list[str]]:
    found = {}
    for path in crate.rglob("*.*.html"):
        page = path.read_text()
        if "item-decl" in page:
            found["::".join([*path.relative_to(crate.parent).parent.parts, path.name.split(".")[1]])] = promises(page)
    return found


def main() -> None:
    doc = pathlib.Path(sys.argv[1])
    api = items(doc / "felix_sdk") | items(doc / "felix_wire")
    current = {f"{name}: {line}" for name, lines in api.items() if EXPOSED.match(name) for line in lines}
    if sys.argv[2:] == ["--record"]:
        RELEASED.write_text("\n".join(sorted(current)) + "\n")
    released = set(RELEASED.read_text().splitlines())
    if broken := released - current:
        sys.exit("removed or changed since the release:\n" + "\n".join(sorted(broken)))
    print(f"all {len(released)} released signatures are unchanged")


if __name__ == "__main__":
    main()
