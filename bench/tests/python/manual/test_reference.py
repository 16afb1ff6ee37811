"""Checks that the reference lists exactly the codes, metrics, settings and layouts in the sources. Runs no binary."""

import json
import re
from collections import Counter

from manual.formats import FORMAT_PAGES, generated
from manual.reference import METRICS_PAGE, ROOT, metrics_page, source


def page(name):
    return (ROOT / f"docs/reference/{name}.md").read_text()


def rows(name, heading):
    """The cells of the table rows under a `##` heading, without backticks, if the first cell is a name."""
    section = page(name).split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    lines = re.findall(r"^\| (`[\w-]+` \|.*)\|$", section.replace("| `kind` |", ""), re.M)
    return [[cell.strip().replace("`", "") for cell in line.split("|")] for line in lines]


def names(heading):
    return {row[0] for row in rows("errors", heading)}


def found(text, *patterns):
    return {match for pattern in patterns for match in re.findall(pattern, text)}


def arms(text, function):
    """Maps each variant to its value in a function that is one `match`."""
    body = text.split(f"fn {function}")[1].partition("\n    }\n")[0]
    matches = re.findall(r'((?:\w+::\w+[\s|]+)+)=> \{?\s*"?([\w:]+)', body)
    return {variant: value for variants, value in matches for variant in re.findall(r"::(\w+)", variants)}


def test_no_topic_has_two_pages():
    topics = Counter(path.stem for path in ROOT.glob("docs/*/*.md"))
    assert topics and [topic for topic, pages in topics.items() if pages > 1] == []


def test_only_the_upgrade_page_names_older_releases():
    upgrading = ROOT / "docs/operate/upgrading.md"
    releases = found(upgrading.read_text(), r"\n## From ([\d.]+)\n")
    # The boundaries keep addresses such as 10.0.1.2 from matching.
    older = rf"(?<![\d.])(?:{'|'.join(map(re.escape, releases))})(?!\.?\d)"
    others = {ROOT / "README.md", *ROOT.glob("docs/**/*.md")} - {upgrading}
    assert releases and [path.name for path in others if re.search(older, path.read_text())] == []


def test_the_metrics_page_is_current():
    assert METRICS_PAGE.read_text() == metrics_page(), "run: python3 bench/tests/python/manual/reference.py"


def test_the_format_pages_are_current():
    for path in FORMAT_PAGES:
        assert path.read_text() == generated(path), "run: python3 bench/tests/python/manual/formats.py"


def test_the_wire_format_lists_every_field_of_the_protocols_vectors():
    documented = {row[0]: set(re.findall(r"\w+", row[2])) for row in rows("wire-format", "JSON messages")}
    for vector in json.loads((ROOT / "wire/tests/vectors/json-messages.json").read_text())["vectors"]:
        message = json.loads(vector["payload_json"])
        fields = documented[message.pop("type")]
        assert set(message) <= fields, vector["name"]


def test_the_alerts_and_the_dashboard_use_documented_metrics():
    """They run against real servers, so this also checks the generated names."""
    queries = "".join(path.read_text() for path in ROOT.glob("docs/deploy/monitoring/*"))
    used = {name.removesuffix("_bucket") for name in found(queries, r"\bfelix_\w+")}
    assert used and used - found(page("metrics"), r"\| `(felix_\w+)` \|") == set()


def test_every_health_code_is_documented_with_its_severity():
    text = source("ctrl/src/health.rs", "ctrl/src/health/*.rs", "ctrl/src/api/members.rs")
    entries = re.findall(r"^### `(\w+)`\n\n\*\*([\w ]+)\.\*\* ", page("health"), re.M)
    assert {code for code, _ in entries} == found(text, r'code: "(\w+)"')
    documented = {(severity, code) for code, both in entries for severity in both.upper().split(" OR ")}
    assert found(text, r'severity: ([A-Z]+),\s*code: "(\w+)"') - documented == set()


def test_every_broker_error_is_documented_with_its_number_and_class():
    classes, codes = source("wire/src/error_code.rs").split("pub enum ErrorCode")
    class_names, class_numbers = arms(classes, "name"), arms(classes, "number")
    assert [row[:2] for row in rows("errors", "Broker retry classes")] == [
        [name, class_numbers[variant]] for variant, name in class_names.items()
    ]
    table = re.findall(r' = \((\d+), "(\w+)", (\w+)\);', codes)
    assert [row[:3] for row in rows("errors", "Broker error codes")] == [
        [name, number, class_names[retry]] for number, name, retry in table
    ]


def test_every_reason_for_a_refusal_is_documented():
    refusals = source("shardcore/datapath/src/session/refusal.rs")
    broker = source("shardcore/datapath/src/**/*.rs", "shardcore/src/node/agent/routes.rs")
    constants = r'(?:OTHER_REGION|SHARDS_ADDED|STREAM_RECREATED|TOKEN_REVOKED): &str = "(\w+)"'
    wire = source("wire/src/client/**/*.rs", "wire/src/error_code.rs")
    reasons = found(refusals, r'[Ss]ome\("(\w+)"\)') | found(broker + wire, constants)
    reasons |= found(broker, r'Refusal::unavailable\("(\w+)"', r'Nobody \{ reason: "(\w+)"')
    assert names("Broker reasons") == reasons
    variants = source("wire/src/client/*.rs").split("pub enum RefusalReason")[1].partition("\n}")[0]
    snake_case = {re.sub(r"\B([A-Z])", r"_\1", name).lower() for name in found(variants, r"\n    ([A-Z]\w+)")}
    assert names("Refused publishes") == snake_case


def test_every_http_error_is_documented():
    with_status = r'::new\(\s*StatusCode::\w+,\s*"(\w+)"'
    api = source("ctrl/src/api/*.rs", "ctrl/src/placement/load/*.rs")
    codes = found(api, with_status, r'against_policy\(\s*"(\w+)"', r'Refusal \{ code: "(\w+)"')
    codes |= found(source("ctrl/src/placement/supervisor/*.rs"), r'refuse\(\s*"(\w+)",', r'Refusal \{ code: "(\w+)"')
    codes |= found(source("ctrl/src/placement/supervisor/operator.rs"), r'Obstacle::\w+ => .*"(\w+)"')
    codes |= set(arms(source("wire/control/src/identity.rs"), "code").values())
    assert names("Control plane error codes") == codes
    assert names("Gateway error codes") == found(source("sdk/gateway/src/*.rs"), with_status)


def test_every_exit_status_of_the_cli_is_documented():
    text = source("sdk/tools/src/failure.rs")
    kinds = {(arms(text, "name")[kind], status) for kind, status in arms(text, "status").items() if status != "0"}
    assert {tuple(row[:2]) for row in rows("errors", "Exit statuses of felix")} == kinds


def shown_default(value):
    """A default as the page writes it, or None unless it is a plain number, size or boolean."""
    if size := re.fullmatch(r"Size\((\d+) \* MIB\)", value):
        return f"{size[1]}MiB"
    return value.replace("_", "") if re.fullmatch(r"[\d_]+|true|false", value) else None


def test_every_setting_is_documented_with_its_variable_and_default():
    broker = re.findall(r'(\w+): .* = (.*), "(FELIX_\w+)"', source("shardcore/src/node/config/settings.rs"))
    ctrl = re.findall(r'(\w+): .* = (.*), "(FELIX_\w+)"', source("ctrl/src/process/config/settings.rs"))
    for heading, settings in [("felix-broker", broker), ("felix-ctrl", ctrl)]:
        documented = {row[0]: row for row in rows("configuration", heading)}
        assert {tuple(row[:2]) for row in documented.values()} == {(key, variable) for key, _, variable in settings}
        for key, default, _ in settings:
            assert shown_default(default) in (None, documented[key][2]), key


def test_every_variable_of_the_cli_and_the_gateway_is_documented():
    sources = "".join(path.read_text() for path in ROOT.glob("sdk/tools/src/**/*.rs"))
    assert {row[1] for row in rows("configuration", "felix")} == found(sources, r"\[env: (FELIX_\w+)\]")
    variables = {row[1] for row in rows("configuration", "felix gateway")} - {""}
    assert variables == found(source("sdk/gateway/src/lib.rs"), r'env = "(FELIX_\w+)"')
