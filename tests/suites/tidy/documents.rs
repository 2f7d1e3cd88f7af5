//! Rules about the documentation. Links must lead somewhere, also those that a release prints.

use std::path::{Path, PathBuf};

use super::workspace;

/// Directories without pages of this project.
const FOREIGN: [&str; 2] = [".git", "target"];
/// The pages of the manual that tests generate from the code.
const GENERATED: [&str; 3] = ["reference/cli.md", "reference/flags.md", "reference/metrics.md"];
/// The pages of the contributor guide.
const GUIDE: [&str; 5] = [
    ".github/CONTRIBUTING.md",
    "node/ARCHITECTURE.md",
    "node/STORAGE.md",
    "tests/README.md",
    "tests/data/golden/README.md",
];
const MANUAL_WORDS_MAX: usize = 40_000;
const GUIDE_WORDS_MAX: usize = 10_000;

fn pages_below(directory: &Path, pages: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap_or_default();
        if path.is_dir() && !FOREIGN.iter().any(|foreign| name == *foreign) {
            pages_below(&path, pages);
        } else if path.extension().is_some_and(|ending| ending == "md") {
            pages.push(path);
        }
    }
}

/// The lines of a page that are text and not code.
fn text_of(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_block = false;
    page.lines().enumerate().filter_map(move |(index, line)| {
        let is_fence = line.trim_start().starts_with("```");
        in_block ^= is_fence;
        (!is_fence && !in_block).then_some((index + 1, line))
    })
}

/// The targets of a line's links. Code between backticks has no links.
fn links_of(line: &str) -> impl Iterator<Item = &str> {
    // Every other part is code. The name of a link may be code, but its target never is, so the target stands in a
    // part that is text.
    let texts = line.split('`').step_by(2);
    texts.flat_map(|text| text.split("](").skip(1).filter_map(|rest| rest.split(')').next()))
}

/// The anchor that GitHub gives to a heading.
fn anchor_of(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

/// The problem with a link on the page at `from`, if there is one.
pub(crate) fn problem_of(from: &Path, link: &str) -> Option<String> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }
    let (file, anchor) = link.split_once('#').map_or((link, None), |(file, anchor)| (file, Some(anchor)));
    let path = match file {
        "" => from.to_path_buf(),
        file => from.parent().expect("a page lies in a directory").join(file),
    };
    if !path.exists() {
        return Some(format!("{file} is not there"));
    }
    let anchor = anchor?;
    let page = std::fs::read_to_string(&path).unwrap_or_default();
    let mut headings = text_of(&page).filter(|(_, line)| line.starts_with('#'));
    let is_there = headings.any(|(_, line)| anchor_of(line.trim_start_matches('#')) == anchor)
        // An anchor that a release prints stays as such a tag, if its section is moved or renamed.
        || page.contains(&format!("<a id=\"{anchor}\"></a>"));
    (!is_there).then(|| format!("{} has no heading #{anchor}", path.display()))
}

#[test]
fn every_link_leads_somewhere() {
    let mut pages = Vec::new();
    pages_below(&workspace(), &mut pages);
    assert!(pages.len() > 10, "the walk found {} pages", pages.len());
    let mut problems = Vec::new();
    for page in &pages {
        let text = std::fs::read_to_string(page).unwrap();
        for (number, line) in text_of(&text) {
            let found = links_of(line).filter_map(|link| problem_of(page, link));
            problems.extend(found.map(|problem| format!("{}:{number}: {problem}", page.display())));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// Returns the links into the manual that releases print, each as `PAGE#ANCHOR` from the root of the repository.
fn links_of_releases() -> Vec<String> {
    let list = std::fs::read_to_string(workspace().join("tests/data/golden/links.txt")).unwrap();
    let mut links = Vec::new();
    for line in list.lines() {
        let (page, anchors) = line.split_once(' ').unwrap();
        links.extend(anchors.split(' ').map(|anchor| format!("{page}#{anchor}")));
    }
    links
}

#[test]
fn the_links_of_earlier_releases_lead_somewhere() {
    let links = links_of_releases();
    assert!(links.len() > 60, "the list has {} links", links.len());

    let front = workspace().join("README.md");
    let problems: Vec<String> = links.iter().filter_map(|link| problem_of(&front, link)).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn an_old_anchor_stays_only_if_a_release_prints_it() {
    let links = links_of_releases();
    let mut pages = Vec::new();
    pages_below(&workspace().join("node/docs"), &mut pages);

    for page in &pages {
        let text = std::fs::read_to_string(page).unwrap();
        let name = page.strip_prefix(workspace()).unwrap().display();
        for rest in text.split("<a id=\"").skip(1) {
            let (anchor, _) = rest.split_once('"').unwrap();
            let link = format!("{name}#{anchor}");
            assert!(links.contains(&link), "no release prints {link}: remove its tag");
        }
    }
}

#[test]
fn the_index_has_every_page_of_the_manual() {
    let manual = workspace().join("node/docs");
    let index = std::fs::read_to_string(manual.join("README.md")).unwrap();
    let mut pages = Vec::new();
    pages_below(&manual, &mut pages);
    for page in pages.iter().map(|page| page.strip_prefix(&manual).unwrap().display().to_string()) {
        // The other pages of that directory only forward the links that releases print.
        let is_forwarding = page.starts_with("reference/") && !GENERATED.contains(&page.as_str());
        assert!(page == "README.md" || is_forwarding || index.contains(&format!("]({page})")), "{page}");
    }
}

/// Counts words as `wc -w` does.
fn words_in(pages: &[PathBuf]) -> usize {
    pages.iter().map(|page| std::fs::read_to_string(page).unwrap().split_whitespace().count()).sum()
}

#[test]
fn the_manual_and_the_contributor_guide_stay_short() {
    let mut manual = Vec::new();
    pages_below(&workspace().join("node/docs"), &mut manual);
    manual.retain(|page| !GENERATED.iter().any(|generated| page.ends_with(generated)));
    let words = words_in(&manual);
    assert!(words <= MANUAL_WORDS_MAX, "the manual has {words} words: drop a topic that few need");

    let words = words_in(&GUIDE.map(|page| workspace().join(page)));
    assert!(words <= GUIDE_WORDS_MAX, "the contributor guide has {words} words: move details into the code");
}

#[test]
fn a_link_that_leads_nowhere_is_seen() {
    let links: Vec<&str> = links_of("[`a`](b.md) `[c](d)` and [e](f#g), h](i").collect();
    assert_eq!(links, ["b.md", "f#g", "i"]);
    assert_eq!(text_of("a\n```sh\n[b](c)\n```\nd").collect::<Vec<_>>(), [(1, "a"), (5, "d")]);
    assert_eq!(anchor_of(" What `A` can't do, at all"), "what-a-cant-do-at-all");
    let front = workspace().join("README.md");
    for good in ["node/ARCHITECTURE.md", "node/ARCHITECTURE.md#crates", "#limits", "https://nowhere.invalid/x"] {
        assert_eq!(problem_of(&front, good), None);
    }
    for bad in ["node/ARCHITECTURE.txt", "node/ARCHITECTURE.md#crites", "#limbs"] {
        assert!(problem_of(&front, bad).is_some(), "{bad}");
    }
}
