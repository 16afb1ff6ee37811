//! Checks that every test named in `docs/internals/evidence.md` exists, and runs in CI unless it is labelled long.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace folder").to_owned()
}

/// Whether the function that follows `before` in a source file is in the long tier.
fn is_long(path: &Path, before: &str) -> bool {
    let rust_module = before.rsplit_once("\nmod ").is_some_and(|(_, module)| module.starts_with("long {"));
    let decorators = before.rsplit("\n\n").next().unwrap_or_default();
    rust_module
        || path.parent().is_some_and(|directory| directory.ends_with("long"))
        || decorators.contains("@pytest.mark.long\n")
        || before.contains("pytestmark = [pytest.mark.long,")
}

/// Every function of the Rust and Python sources, and whether it is in the long tier.
fn functions(folder: &Path, names: &mut BTreeMap<String, bool>) {
    for entry in std::fs::read_dir(folder).expect("a folder of the workspace") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default().to_owned();
        if path.is_dir() {
            if !matches!(name.as_str(), "target" | ".git" | ".venv") {
                functions(&path, names);
            }
        } else if name.ends_with(".rs") || name.ends_with(".py") {
            let text = std::fs::read_to_string(&path).expect("a source file");
            for (at, keyword) in text.match_indices(if name.ends_with(".rs") { "fn " } else { "def " }) {
                let rest = &text[at + keyword.len()..];
                let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
                names.insert(rest[..end].to_owned(), is_long(&path, &text[..at]));
            }
        }
    }
}

/// Backticked names in the last column of the page's tables.
fn claims(page: &str) -> Vec<String> {
    let rows = page.lines().filter(|l| l.starts_with('|') && l.ends_with('|'));
    let last = rows.filter_map(|l| l.trim_matches('|').rsplit(" | ").next());
    last.flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .filter(|name| name.contains('_') && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_test_named_as_evidence_exists() {
    let root = root();
    let mut known = BTreeMap::new();
    functions(&root, &mut known);
    let page = std::fs::read_to_string(root.join("docs/internals/evidence.md")).expect("the page");
    let named = claims(&page);
    assert!(named.len() > 40, "the evidence table was not parsed");
    let missing: Vec<_> = named.iter().filter(|name| !known.contains_key(*name)).collect();
    assert!(missing.is_empty(), "docs/internals/evidence.md names tests that do not exist: {missing:?}");
    let mislabelled: Vec<_> =
        named.iter().filter(|name| known[*name] != page.contains(&format!("`{name}` (long)"))).collect();
    assert!(mislabelled.is_empty(), "exactly the long tests must be followed by (long): {mislabelled:?}");
}

#[test]
fn every_way_to_delete_data_has_evidence() {
    let rows = |page: &str| -> Vec<String> {
        let text = std::fs::read_to_string(root().join("docs").join(page)).expect("the page");
        let section =
            text.split("\n## ").find(|section| section.starts_with("Deletion\n")).expect("the section");
        section
            .lines()
            .filter_map(|line| Some(line.strip_prefix("| ")?.split(" | ").next()?.to_owned()))
            .collect()
    };
    assert!(rows("reference/guarantees.md").len() > 20, "the table was not parsed");
    assert_eq!(rows("reference/guarantees.md"), rows("internals/evidence.md"));
}
