//! The links of the manual work on a git host, and have a replacement for rustdoc. `cargo doc`
//! checks the targets of these replacements, except for their headings.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{BrokenLink, Event, Options, Parser, Tag, TagEnd};

use super::files_below;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the anchors that a git host and rustdoc give to the headings of a page.
fn anchors(page: &Path) -> BTreeSet<String> {
    let (mut anchors, mut heading) = (BTreeSet::new(), String::new());
    for event in Parser::new(&read(page)) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                heading.retain(|it| it.is_alphanumeric() || " -_".contains(it));
                anchors.insert(heading.to_lowercase().replace(' ', "-"));
            }
            _ => {}
        }
    }
    anchors
}

/// Returns whether a relative link of this page leads to an existing file and heading.
fn exists(page: &Path, target: &str) -> bool {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file = if file.is_empty() { page.to_path_buf() } else { page.with_file_name(file) };
    file.exists() && (anchor.is_empty() || anchors(&file).contains(anchor))
}

#[test]
fn all_links_work_on_a_git_host() {
    let mut pages: Vec<PathBuf> = files_below("docs", "md").into_keys().collect();
    pages.extend(
        ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "benches/README.md"]
            .map(|name| root().join(name)),
    );
    let mut dead = Vec::new();
    for page in pages {
        let text = read(&page);
        let undefined = |link: BrokenLink<'_>| {
            Some((format!("undefined: {}", link.reference).into(), "".into()))
        };
        let options = Options::ENABLE_TABLES;
        for event in Parser::new_with_broken_link_callback(&text, options, Some(undefined)) {
            if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
                && !dest_url.starts_with("http")
                && !exists(&page, &dest_url)
            {
                dead.push(format!("{}: {dest_url}", page.display()));
            }
        }
    }
    assert!(dead.is_empty(), "dead links:\n{}", dead.join("\n"));
}

#[test]
fn each_chapter_has_a_title_and_links_for_rustdoc() {
    let replacements = read(&root().join("docs/rustdoc_links.txt"));
    for (page, text) in files_below("docs", "md") {
        assert!(text.starts_with("# "), "{} has no title", page.display());
        for event in Parser::new_ext(&format!("{replacements}{text}"), Options::ENABLE_TABLES) {
            if let Event::Start(Tag::Link { dest_url, .. }) = event {
                let works = ["crate::", "http", "#"].iter().any(|it| dest_url.starts_with(it));
                assert!(works, "{}: rustdoc_links.txt does not replace {dest_url}", page.display());
            }
        }
    }
}

#[test]
fn doc_comments_link_to_existing_headings_of_the_manual() {
    for (file, text) in files_below("src", "rs") {
        for link in text.split("guide::").skip(1).filter_map(|rest| rest.split_once(')')) {
            if let Some((chapter, anchor)) =
                link.0.split_once('#').filter(|_| !link.0.contains(['`', ' ']))
            {
                let page = root().join("docs").join(chapter).with_extension("md");
                assert!(anchors(&page).contains(anchor), "{}: {}", file.display(), link.0);
            }
        }
    }
}
