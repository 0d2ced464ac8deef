//! Reads certificates and keys from PEM files, and reloads them after changes.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use pkcs8::EncryptedPrivateKeyInfoRef;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use warren_config::Secret;
use warren_platform::sync::lock;
use x509_parser::pem::Pem;

use super::ReloadOutcome;

/// A file that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}: {reason}")]
pub struct FileError {
    file: PathBuf,
    reason: String,
}

impl FileError {
    pub fn new(file: &Path, reason: &dyn fmt::Display) -> Self {
        Self { file: file.to_owned(), reason: reason.to_string() }
    }

    pub fn file(&self) -> &Path {
        &self.file
    }
}

/// Reads the certificates of a file; at least one is required.
pub fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let found = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let found = found.map_err(|error| FileError::new(file, &error))?;
    if found.is_empty() { Err(FileError::new(file, &"it contains no certificate")) } else { Ok(found) }
}

/// Reads a file of certificate authorities.
pub fn authorities(file: &Path) -> Result<RootCertStore, FileError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file)? {
        roots.add(certificate).map_err(|error| FileError::new(file, &error))?;
    }
    Ok(roots)
}

/// Reads the private key of a file, which must not be encrypted.
pub fn key(file: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    key_with_password(file, None)
}

/// Reads the private key of a file, and decrypts it if necessary (RFC 5958, section 3).
pub fn key_with_password(
    file: &Path,
    password: Option<&Secret>,
) -> Result<PrivateKeyDer<'static>, FileError> {
    let failed = |reason: &dyn fmt::Display| FileError::new(file, reason);
    let text = fs::read(file).map_err(|error| failed(&error))?;
    if memchr::memmem::find(&text, b"Proc-Type: 4,ENCRYPTED").is_some() {
        return Err(failed(
            &"the key is encrypted in OpenSSL's traditional format; convert it with `openssl pkcs8 -topk8 -in OLD -out NEW`",
        ));
    }
    let mut sections = Pem::iter_from_buffer(&text).map_while(Result::ok);
    let Some(section) = sections.find(|section| section.label == "ENCRYPTED PRIVATE KEY") else {
        return PrivateKeyDer::from_pem_slice(&text).map_err(|error| match error {
            pem::Error::NoItemsFound => failed(&"it contains no private key in PEM format"),
            error => failed(&error),
        });
    };
    let Some(Secret(password)) = password else {
        return Err(failed(
            &"the key is encrypted; remove its password with `openssl pkey -in OLD -out NEW`, or for a key of [tls], set \
              tls.key_password",
        ));
    };
    let encrypted = EncryptedPrivateKeyInfoRef::try_from(section.contents.as_slice()).map_err(|error| {
        failed(&format!(
            "unknown encryption ({error}); convert the key with `openssl pkcs8 -topk8 -in OLD -out NEW`"
        ))
    })?;
    let key =
        encrypted.decrypt(password).map_err(|_| failed(&"tls.key_password does not decrypt this key"))?;
    Ok(PrivateKeyDer::Pkcs8(key.as_bytes().to_vec().into()))
}

/// A value created from files and replaced when they change. If the new files are invalid, the old value
/// stays.
pub struct ReloadableFiles<T> {
    files: Vec<PathBuf>,
    stamps: Mutex<FileStamps>,
    make: Box<dyn Fn() -> Result<T, FileError> + Send + Sync>,
    current: ArcSwap<T>,
}

/// File versions seen by the last checks.
#[derive(Debug)]
struct FileStamps {
    /// At the last check.
    last_seen: Vec<FileStamp>,
    /// At the last load, successful or not.
    loaded: Vec<FileStamp>,
}

impl<T> ReloadableFiles<T> {
    /// Creates the value for the first time. `make` reads the files.
    pub fn load(
        files: Vec<PathBuf>,
        make: impl Fn() -> Result<T, FileError> + Send + Sync + 'static,
    ) -> Result<Self, FileError> {
        let stamps = stamps(&files);
        let seen = Mutex::new(FileStamps { last_seen: stamps.clone(), loaded: stamps });
        let current = ArcSwap::from_pointee(make()?);
        Ok(Self { files, stamps: seen, make: Box::new(make), current })
    }

    /// Returns the current value.
    pub fn get(&self) -> Arc<T> {
        self.current.load_full()
    }

    /// Reloads the files if they have changed and were the same at the last two checks, because writing
    /// several files takes a moment.
    pub fn reload_if_changed(&self) -> ReloadOutcome {
        let now = stamps(&self.files);
        {
            let mut seen = lock(&self.stamps);
            let is_settled = seen.last_seen == now;
            seen.last_seen.clone_from(&now);
            if !is_settled || seen.loaded == now {
                return ReloadOutcome::Unchanged;
            }
        }
        self.read(now)
    }

    /// Reloads the files even if they have not changed.
    pub fn reload(&self) -> ReloadOutcome {
        self.read(stamps(&self.files))
    }

    fn read(&self, now: Vec<FileStamp>) -> ReloadOutcome {
        let made = (self.make)();
        lock(&self.stamps).loaded = now;
        match made {
            Ok(made) => {
                self.current.store(Arc::new(made));
                ReloadOutcome::Changed
            }
            Err(problem) => ReloadOutcome::Failed(problem.to_string()),
        }
    }
}

fn stamps(files: &[PathBuf]) -> Vec<FileStamp> {
    files.iter().map(|file| FileStamp::of(file)).collect()
}

/// Detects a changed file or link target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    length: u64,
    modified: (i64, i64),
}

impl FileStamp {
    /// A missing file has the default stamp.
    fn of(file: &Path) -> Self {
        let stamp = |found: fs::Metadata| Self {
            inode: found.ino(),
            length: found.len(),
            modified: (found.mtime(), found.mtime_nsec()),
        };
        fs::metadata(file).map(stamp).unwrap_or_default()
    }
}
