//! Parses file uploads of browsers (RFC 7578), as far as definitions need it.

use memchr::memmem::{find, find_iter};

/// One part of a form.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Part<'a> {
    pub(super) name: String,
    pub(super) content: &'a [u8],
}

/// Returns the boundary from the content type of a body.
pub(super) fn boundary(content_type: &str) -> Option<&str> {
    let (kind, parameters) = content_type.split_once(';')?;
    if !kind.trim().eq_ignore_ascii_case("multipart/form-data") {
        return None;
    }
    let mut parameters = parameters.split(';').filter_map(|parameter| parameter.trim().split_once('='));
    let (_, boundary) = parameters.find(|(name, _)| name.eq_ignore_ascii_case("boundary"))?;
    Some(boundary.trim_matches('"'))
}

/// Returns the parts of a form and ignores everything else.
pub(super) fn parts<'a>(body: &'a [u8], boundary: &str) -> Vec<Part<'a>> {
    let delimiter = format!("--{boundary}");
    let delimiters: Vec<_> = find_iter(body, &delimiter).collect();
    let contents = delimiters.windows(2).filter_map(|pair| body.get(pair[0] + delimiter.len()..pair[1]));
    contents.filter_map(part).collect()
}

fn part(bytes: &[u8]) -> Option<Part<'_>> {
    let bytes = bytes.strip_prefix(b"\r\n")?;
    let end = find(bytes, b"\r\n\r\n")?;
    let headers = std::str::from_utf8(bytes.get(..end)?).ok()?;
    let content = bytes.get(end + 4..)?;
    let content = content.strip_suffix(b"\r\n").unwrap_or(content);
    let disposition =
        headers.lines().find(|line| line.to_ascii_lowercase().starts_with("content-disposition:"))?;
    let name = disposition.split(';').find_map(|parameter| parameter.trim().strip_prefix("name="))?;
    Some(Part { name: name.trim_matches('"').to_owned(), content })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORM: &[u8] = b"--xyz\r\nContent-Disposition: form-data; name=\"redirect\"\r\n\r\n../#/import\r\n--xyz\r\n\
        Content-Disposition: form-data; name=\"file\"; filename=\"a.json\"\r\nContent-Type: application/json\r\n\r\n\
        {\"users\":[]}\r\n--xyz--\r\n";

    #[test]
    fn the_parts_of_a_form_are_parsed() {
        let parts = parts(FORM, "xyz");
        let contents: Vec<_> = parts.iter().map(|part| (part.name.as_str(), part.content)).collect();
        assert_eq!(
            contents,
            [("redirect", b"../#/import".as_slice()), ("file", b"{\"users\":[]}".as_slice())]
        );
    }

    #[test]
    fn the_boundary_comes_from_the_content_type() {
        assert_eq!(boundary("multipart/form-data; charset=utf-8; boundary=\"xyz\""), Some("xyz"));
        assert_eq!(boundary("application/json"), None);
        assert_eq!(boundary("application/json; boundary=x"), None);
    }

    #[test]
    fn invalid_forms_have_no_parts() {
        assert!(parts(b"", "xyz").is_empty());
        assert!(parts(b"--xyz", "xyz").is_empty());
        assert!(parts(b"--xyz--xyz--xyz", "xyz").is_empty());
        assert!(parts(b"--xyz\r\n\r\n\r\n--xyz", "xyz").is_empty());
    }
}
