//! Tests of `[security.oauth2]`.

use std::fs;
use std::path::Path;

use jsonwebtoken::AlgorithmFamily;

use super::{Config, Oauth2};

const EXAMPLE: &str = include_str!("../../../config/warren.toml");

fn parse(text: &str) -> Result<Oauth2, String> {
    let config = Config::parse(Path::new("warren.toml"), &format!("[security.oauth2]\n{text}"));
    config.map(|config| config.security.oauth2.unwrap()).map_err(|error| error.to_string())
}

/// Returns the section of the example without comment marks.
fn example() -> String {
    let section = EXAMPLE.split("#[security.oauth2]\n").nth(1).unwrap().split("\n\n").next().unwrap();
    let keys = section.lines().filter_map(|line| line.strip_prefix('#')).filter(|line| line.contains(" = "));
    let lines: Vec<_> = keys.filter(|line| !line.starts_with(' ')).collect();
    assert_eq!(lines.len(), 12);
    lines.join("\n")
}

#[test]
fn the_example_shows_the_defaults() {
    let url = "https://issuer.example/keys";
    let minimal = format!("resource_server_id = \"rabbitmq\"\njwks_url = \"{url}\"");
    let with_defaults = example()
        .replace("resource_server_id = \"\"", "resource_server_id = \"rabbitmq\"")
        .replace("jwks_url = \"\"", &format!("jwks_url = \"{url}\""));
    assert_eq!(parse(&with_defaults), parse(&minimal));
    let oauth2 = parse(&minimal).unwrap();
    assert_eq!((oauth2.scope_prefix.as_str(), oauth2.issuer), ("rabbitmq.", None));
}

#[test]
fn keys_are_read_from_files() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("secret");
    fs::write(&file, "0123456789abcdef\n").unwrap();
    let text = |key: &str| {
        format!("resource_server_id = \"r\"\nalgorithms = [\"HS256\"]\nkeys = [\"{key}{}\"]", file.display())
    };
    assert_eq!(parse(&text("")).unwrap().keys[0].id, None);
    assert_eq!(parse(&text("k1=")).unwrap().keys[0].id.as_deref(), Some("k1"));
    assert!(!format!("{:?}", parse(&text("")).unwrap()).contains("48, 49"), "a secret is not printed");
    fs::write(&file, "short").unwrap();
    assert!(parse(&text("")).unwrap_err().contains("at least 16 bytes"));
    fs::write(&file, "-----BEGIN PUBLIC KEY-----\nnonsense\n-----END PUBLIC KEY-----\n").unwrap();
    assert!(parse(&text("")).unwrap_err().contains("a public key in PEM format"));
    fs::write(&file, include_str!("../../node/src/clients/auth/oauth/test_keys/short-rsa.pub.pem")).unwrap();
    assert!(parse(&text("")).unwrap_err().contains("RSA keys of at least 2048 bits"));
    fs::remove_file(&file).unwrap();
    assert!(parse(&text("")).unwrap_err().contains("a readable file"));
}

#[test]
fn a_public_key_is_never_used_as_a_secret() {
    const PEM: &str = include_str!("../../node/src/clients/auth/oauth/test_keys/rsa.pub.pem");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("key");
    let read = |algorithm: &str, content: &[u8]| {
        fs::write(&file, content).unwrap();
        let file = file.display();
        parse(&format!(
            "resource_server_id = \"r\"\nalgorithms = [\"RS256\", \"{algorithm}\"]\nkeys = [\"{file}\"]"
        ))
    };
    let key_with_text = format!("\u{feff}The key of the issuer:\n\n{PEM}");
    let key = read("RS384", key_with_text.as_bytes()).unwrap().keys.remove(0);
    assert_eq!(key.decoding_key().unwrap().family(), AlgorithmFamily::Rsa);

    let der = x509_parser::pem::parse_x509_pem(PEM.as_bytes()).unwrap().1.contents;
    let short = [&[0x30, 42], &[7; 42][..]].concat();
    let key_set = br#" {"keys": [{"kty": "RSA", "n": "AQAB", "e": "AQAB"}]}"#;
    for content in [&der[..], &short, key_set] {
        let error = read("HS256", content).unwrap_err();
        assert!(error.contains("a public key in PEM format (not DER or a key set)"), "{error}");
    }

    let secret = b"0123456789abcdef";
    read("HS256", secret).unwrap();
    let error = read("RS384", secret).unwrap_err();
    assert!(error.contains("needs HS256, HS384 or HS512 in security.oauth2.algorithms"), "{error}");
}

#[test]
fn invalid_settings_are_rejected() {
    for (text, expected) in [
        ("", "resource_server_id is \"\", but must be a string of 1 to 255 bytes"),
        ("resource_server_id = \"r\"", "security.oauth2.keys is []"),
        ("resource_server_id = \"r\"\njwks_url = \"http://example.org/\"", "https:// URL"),
        ("resource_server_id = \"r\"\njwks_url = \"http://localhost.example.org/\"", "https:// URL"),
        ("resource_server_id = \"r\"\njwks_url = \"https://x\"\nalgorithms = [\"none\"]", "is \"none\""),
        ("resource_server_id = \"r\"\njwks_url = \"https://x\"\nleeway_s = 601", "0 to 600"),
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
