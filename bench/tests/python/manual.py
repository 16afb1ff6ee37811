"""The pages of the manual, and their shell commands."""

import re
import shlex
import sys

from processes import ROOT

PAGES = {path.stem: path for path in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]}


def commands(page, *headings):
    """The runnable blocks of a page, or of its sections with these `##` headings, as shell scripts."""
    text = PAGES[page].read_text()
    if headings:
        sections = {section.partition("\n")[0]: section for section in text.split("\n## ")}
        text = "\n".join(sections[heading] for heading in headings)

    def checked(line):
        return f'printed=$({line[1]}); [ "$printed" = {shlex.quote(line[2])} ]'

    return [
        re.sub(r"^(.*?) +# prints: (.*)$", checked, code, flags=re.M)
        if language == "sh"
        else shlex.join([sys.executable, "-c", code])
        for language, code in re.findall(r"^```(sh|python)\n(.*?)\n```", text, re.M | re.S)
    ]
