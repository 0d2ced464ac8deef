//! Links with mutual TLS.

use std::path::Path;

use warren_config::TlsFiles;
use warren_node::base::tls::ReloadOutcome;

use super::*;

/// Writes certificates for these nodes, signed by a new authority.
fn certificates(folder: &Path) -> TlsFiles {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let ca = params.self_signed(&key).unwrap();
    let issuer = Issuer::new(params, key);
    let key = KeyPair::generate().unwrap();
    let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let certificate = CertificateParams::new(names).unwrap().signed_by(&key, &issuer).unwrap();
    let file = |name: &str, text: String| {
        let path = folder.join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    TlsFiles {
        ca: file("ca.pem", ca.pem()),
        certificate: file("node.pem", certificate.pem()),
        key: file("node.key", key.serialize_pem()),
    }
}

fn tls(folder: &Path) -> LinkOptions {
    with_files(certificates(folder), "a secret")
}

fn with_files(files: TlsFiles, secret: &str) -> LinkOptions {
    let config = PeerSecurity { secret: Some(Secret(secret.into())), tls: Some(files) };
    LinkOptions::new(Security::load(&config).unwrap())
}

#[tokio::test]
async fn nodes_with_certificates_of_one_authority_and_the_secret_are_accepted() {
    let (folder, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let options = tls(folder.path());
    let (one, mut two) = pair(&options).await;
    for number in 0..20 {
        one.send(2, number, 100_000);
    }
    for number in 0..20 {
        assert_eq!(two.next_event().await, PeerEvent::Message(1, number, 100_000));
    }
    let answer = send_request(&options, &identity(9, 1), &one.address.to_string(), b"?").await;
    assert_eq!(answer.as_deref(), Ok(&b"reply: ?"[..]));
    // Another authority, checked from the other end.
    let text = dial_error(options.clone(), |_| (), tls(other.path())).await;
    assert!(text.starts_with("TLS: "), "{text}");
    // A secret does not replace certificates, and certificates do not replace a secret.
    let plain = LinkOptions::new(Security::load(&PeerSecurity::default()).unwrap());
    let text = dial_error(options.clone(), |_| (), plain.clone()).await;
    assert!(text.contains("requires TLS between nodes"), "{text}");
    let text = dial_error(plain, |_| (), options).await;
    assert!(text.starts_with("TLS: ") && text.contains("on both nodes"), "{text}");
}

#[tokio::test]
async fn a_certificate_of_the_same_authority_does_not_replace_the_secret() {
    let folder = tempfile::tempdir().unwrap();
    let files = certificates(folder.path());
    let node = TestNode::start(1, 11, with_files(files.clone(), "a secret")).await;
    let stranger = with_files(files, "a guess");
    let answer = send_request(&stranger, &identity(9, 1), &node.address.to_string(), b"?").await;
    let problem = answer.unwrap_err().to_string();
    assert!(problem.contains("different secrets (cluster.secret)"), "{problem}");
}

#[tokio::test]
async fn renewed_certificates_apply_to_new_links() {
    let folder = tempfile::tempdir().unwrap();
    let options = tls(folder.path());
    let files = options.security.tls.clone().unwrap();
    let node = TestNode::start(1, 11, options.clone()).await;
    let address = node.address.to_string();
    // File systems have a time resolution of some milliseconds.
    sleep(Duration::from_millis(50)).await;
    let renewed = tls(folder.path());
    assert!(send_request(&renewed, &identity(9, 1), &address, b"?").await.is_err(), "another authority");
    assert_eq!(files.reload_if_changed(), ReloadOutcome::Unchanged, "the files may still be changing");
    assert_eq!(files.reload_if_changed(), ReloadOutcome::Changed);
    assert_eq!(files.reload_if_changed(), ReloadOutcome::Unchanged);
    for dialer in [&renewed, &options] {
        let answer = send_request(dialer, &identity(9, 1), &address, b"?").await;
        assert_eq!(answer.as_deref(), Ok(&b"reply: ?"[..]), "both ends have reloaded the certificates");
    }
    std::fs::write(folder.path().join("node.pem"), "half a certificate").unwrap();
    assert!(matches!(files.reload(), ReloadOutcome::Failed(reason) if reason.contains("node.pem")));
    assert!(
        send_request(&renewed, &identity(9, 1), &address, b"?").await.is_ok(),
        "the previous certificates stay in effect"
    );
}

#[test]
fn errors_name_the_invalid_certificate_file() {
    let folder = tempfile::tempdir().unwrap();
    let files = certificates(folder.path());
    let wrong = [
        TlsFiles { ca: folder.path().join("missing.pem"), ..files.clone() },
        TlsFiles { certificate: files.key.clone(), ..files.clone() },
        TlsFiles { key: files.ca.clone(), ..files },
    ];
    for (files, name) in wrong.into_iter().zip(["missing.pem", "node.key", "ca.pem"]) {
        let problem = Security::load(&PeerSecurity { secret: None, tls: Some(files) }).unwrap_err();
        assert!(problem.contains(name), "{problem}");
    }
}
