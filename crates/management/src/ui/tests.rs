//! Tests of the web UI's files: all are served with the right headers, and none loads external resources.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path as Folder;
use std::process::Command;

use super::*;

fn headers_with(name: header::HeaderName, value: &str) -> HeaderMap {
    HeaderMap::from_iter([(name, value.parse().unwrap())])
}

fn header_value<'a>(response: &'a Response, name: &str) -> &'a str {
    response.headers().get(name).map_or("", |value| value.to_str().unwrap())
}

/// Returns all files in the assets folder except the page itself.
fn files_on_disk() -> BTreeSet<String> {
    let root = Folder::new(env!("CARGO_MANIFEST_DIR")).join("src/ui/assets");
    let (mut files, mut folders) = (BTreeSet::new(), vec![root.clone()]);
    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                folders.push(path);
            } else {
                files.insert(path.strip_prefix(&root).unwrap().to_str().unwrap().replace('\\', "/"));
            }
        }
    }
    assert!(files.remove("index.html"));
    files
}

#[test]
fn every_file_is_embedded() {
    let served: BTreeSet<_> = ASSETS.iter().map(|asset| asset.path.to_owned()).collect();
    assert_eq!(served, files_on_disk());
    assert_eq!(served.len(), ASSETS.len(), "a file is listed twice");
}

#[test]
fn every_file_has_a_type() {
    for asset in ASSETS.iter() {
        assert_ne!(content_type(asset), "application/octet-stream", "{}", asset.path);
    }
}

#[test]
fn the_page_and_its_modules_refer_to_existing_files() {
    let files = files_on_disk();
    for (_, rest) in PAGE.match_indices("=\"ui/").map(|(at, _)| PAGE.split_at(at + 2)) {
        let path = rest.split('"').next().unwrap().strip_prefix(&format!("ui/{}/", *VERSION)).unwrap();
        assert!(files.contains(path), "the page names {path}");
    }
    for asset in ASSETS.iter().filter(|asset| asset.path.ends_with(".js")) {
        let text = std::str::from_utf8(asset.content).unwrap();
        for prefix in ["from '", "import('"] {
            for (at, _) in text.match_indices(prefix) {
                let import = text[at + prefix.len()..].split('\'').next().unwrap();
                assert!(files.contains(&resolved(asset.path, import)), "{} imports {import}", asset.path);
            }
        }
    }
}

/// Resolves a relative path against the path of a file.
fn resolved(from: &str, import: &str) -> String {
    let mut parts: Vec<_> = from.split('/').collect();
    parts.pop();
    for part in import.split('/') {
        match part {
            "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

#[test]
fn no_external_resources_and_no_html_injection() {
    for asset in
        ASSETS.iter().map(|asset| (asset.path, asset.content)).chain([("index.html", PAGE.as_bytes())])
    {
        let text = std::str::from_utf8(asset.1).unwrap().replace("http://www.w3.org/2000/svg", "");
        let forbidden = [
            "http://",
            "https://",
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
        ];
        for word in forbidden {
            assert!(!text.contains(word), "{} has {word}", asset.0);
        }
    }
    let page = PAGE.as_str();
    assert!(
        !page.contains(" style=") && !page.contains("<style") && !page.contains(" on"),
        "the page has inline code"
    );
}

#[test]
fn modules_are_short_and_documented() {
    for asset in ASSETS.iter().filter(|asset| asset.path.ends_with(".js")) {
        let text = std::str::from_utf8(asset.content).unwrap();
        assert!(text.starts_with("// "), "{} has no description", asset.path);
        assert!(text.lines().count() <= 300, "{} is too long", asset.path);
    }
}

#[test]
fn modules_have_valid_syntax() {
    let folder = tempfile::tempdir().unwrap();
    for asset in ASSETS.iter().filter(|asset| asset.path.ends_with(".js")) {
        let file = folder.path().join(asset.path.replace('/', "-")).with_extension("mjs");
        fs::write(&file, asset.content).unwrap();
        let Ok(output) = Command::new("node").arg("--check").arg(&file).output() else {
            // Without Node.js, the browser tests find the same errors.
            return;
        };
        assert!(output.status.success(), "{}: {}", asset.path, String::from_utf8_lossy(&output.stderr));
    }
}

#[tokio::test]
async fn the_page_forbids_inline_scripts_and_frames() {
    let response = page(HeaderMap::new()).await;
    let policy = header_value(&response, "content-security-policy");
    for part in [
        "default-src 'none'",
        "script-src 'self'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
    ] {
        assert!(policy.contains(part), "{policy}");
    }
    assert!(!policy.contains("unsafe"));
    assert_eq!(header_value(&response, "x-content-type-options"), "nosniff");
    assert_eq!(header_value(&response, "content-type"), "text/html; charset=utf-8");
}

#[tokio::test]
async fn files_of_this_version_are_cached_forever() {
    let fetch = |version: &str| file(Path((version.to_owned(), "main.js".to_owned())), HeaderMap::new());
    let current = fetch(&VERSION).await;
    assert_eq!((current.status(), header_value(&current, "cache-control")), (StatusCode::OK, CACHE_FOREVER));
    let other = fetch("0123456789abcdef").await;
    assert_eq!((other.status(), header_value(&other, "cache-control")), (StatusCode::OK, CACHE_REVALIDATE));
    assert_eq!(header_value(&page(HeaderMap::new()).await, "cache-control"), CACHE_REVALIDATE);
}

#[tokio::test]
async fn an_unchanged_page_is_not_sent_again() {
    let first = page(HeaderMap::new()).await;
    for tag in [header_value(&first, "etag").to_owned(), format!("\"x\", W/{}", header_value(&first, "etag"))]
    {
        let again = page(headers_with(header::IF_NONE_MATCH, &tag)).await;
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
        assert_eq!(header_value(&again, "etag"), header_value(&first, "etag"));
    }
    assert_eq!(page(headers_with(header::IF_NONE_MATCH, "\"x\"")).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn unknown_files_are_not_found() {
    for path in ["no.js", "../mod.rs", "index.html", ""] {
        let response = file(Path((VERSION.clone(), path.to_owned())), HeaderMap::new()).await;
        assert_eq!(response.status(), StatusCode::NOT_FOUND, "{path}");
        assert_eq!(header_value(&response, "x-content-type-options"), "nosniff");
    }
}
