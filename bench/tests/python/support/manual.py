"""The pages of the manual, their shell commands and their links."""

import re
import shlex
import sys

from support.processes import ROOT

# A page is named by its stem, or by `reference/STEM` if it is in docs/reference.
PAGES = {
    f"reference/{path.stem}" if path.parent.name == "reference" else path.stem: path
    for path in [ROOT / "README.md", *ROOT.glob("docs/*/**/*.md")]
} | {"index": ROOT / "docs/README.md"}
BLOCK = re.compile(r"^```(sh|python)\n(.*?)\n```(?:\n\n```text\n(.*?)\n```)?", re.M | re.S)
COLUMN_OR_FIELD = re.compile(r"\b(?:[A-Z][A-Z0-9_/]{2,}|[a-z]+(?:_[a-z0-9]+)+)\b")


def checked(code, sample):
    """Turns `# prints:` comments into assertions. The last line must also print the columns and fields of `sample`."""

    def comparison(line):
        return f'printed=$({line[1]}); [ "$printed" = {shlex.quote(line[2])} ]'

    if names := sorted(set(COLUMN_OR_FIELD.findall(sample))):
        *earlier, last = code.split("\n")
        check = f'for name in {shlex.join(names)}; do [[ $printed = *"$name"* ]]; done'
        run = f"printed=$({{ {re.sub(r' +# .*', '', last)}; }} 2>&1)"
        if "--max-time" in last:
            # The flag ends an event stream, whose first event can come later on a busy machine.
            found = " && ".join(f"[[ $printed = *{name}* ]]" for name in names)
            run = f"for _ in $(seq 20); do {run}; if {found}; then break; fi; done"
        code = "\n".join([*earlier, f"{run}; {check}"])
    return re.sub(r"^(.*?) +# prints: (.*)$", comparison, code, flags=re.M)


def commands(page, *headings):
    """The runnable blocks of a page, or of its sections with these `##` headings, as shell scripts."""
    text = PAGES[page].read_text()
    if headings:
        sections = {section.partition("\n")[0]: section for section in text.split("\n## ")}
        text = "\n".join(sections[heading] for heading in headings)
    return [
        checked(code, sample) if language == "sh" else shlex.join([sys.executable, "-c", code])
        for language, code, sample in BLOCK.findall(text)
    ]


def dead_links(pages):
    """The relative links of these Markdown files whose file or heading does not exist."""
    dead = []
    for page in pages:
        for name, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text()):
            target = page.parent / name if name else page
            headings = re.findall(r"^#+ (.*)", target.read_text().lower(), re.M) if anchor and target.exists() else []
            anchors = [re.sub(r"[^\w -]", "", heading).replace(" ", "-") for heading in headings]
            if not target.exists() or (anchor and anchor not in anchors):
                dead.append(f"{page.parent.name}/{page.name} links to {name}#{anchor}")
    return dead
