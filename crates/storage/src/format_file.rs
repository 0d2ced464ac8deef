//! The file `FORMAT` in a data directory. It names the cluster version of the data, so that a release that does not
//! support it stops before it reads or changes anything.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};

use super::directory::sync_dir;
use super::error::StorageError;
use warren_core::broker::versions::{self, ClusterVersion};

/// The content for [`versions::FIRST`].
const FIRST_TEXT: &str = "warren data format 2";
/// For later versions: the texts before the version, and before the release that introduced it.
const BEFORE_VERSION: &str = "warren cluster version ";
const BEFORE_RELEASE: &str = " of release ";

/// The file `FORMAT` of a locked directory.
#[derive(Debug)]
pub struct FormatFile {
    path: PathBuf,
    version: AtomicU16,
}

impl FormatFile {
    /// Reads the file, or creates it in a new directory. That gets the oldest supported version, because the node
    /// may join a cluster that is being upgraded.
    pub(super) fn open(dir: &Path) -> Result<Self, StorageError> {
        let path = dir.join("FORMAT");
        let version = match fs::read(&path) {
            Ok(text) => parse(String::from_utf8_lossy(&text).trim_end(), versions::NEWEST),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(StorageError::io("read", path)(error));
            }
            Err(_) if dir.join("log").exists() || dir.join("cold").exists() => {
                Err("the file is missing although the directory contains data; restore it from a backup"
                    .to_owned())
            }
            Err(_) => {
                let draft = dir.join("FORMAT.tmp");
                let written = write(&draft, versions::OLDEST).and_then(|()| fs::rename(&draft, &path));
                written.map_err(StorageError::io("write", &path))?;
                sync_dir(dir)?;
                Ok(versions::OLDEST)
            }
        };
        match version {
            Ok(version) => Ok(Self { path, version: version.into() }),
            Err(reason) => Err(StorageError::UnsupportedVersion { path, reason }),
        }
    }

    pub(super) fn version(&self) -> ClusterVersion {
        self.version.load(Ordering::Relaxed)
    }

    /// Records a cluster version durably. Must be called before data of this version is written. Returns whether it
    /// is higher than before.
    ///
    /// # Errors
    /// If the file cannot be written, or this release does not support the version.
    pub fn raise(&self, version: ClusterVersion) -> Result<bool, StorageError> {
        if version <= self.version() {
            return Ok(false);
        }
        if version > versions::NEWEST {
            let reason =
                format!("the cluster now uses version {version}; install the release of the other nodes");
            return Err(StorageError::UnsupportedVersion { path: self.path.clone(), reason });
        }
        write(&self.path, version).map_err(StorageError::io("write", &self.path))?;
        self.version.store(version, Ordering::Relaxed);
        Ok(true)
    }
}

/// Overwrites the file with one write to one sector. A new file would make the directory look like a copy of itself.
fn write(path: &Path, version: ClusterVersion) -> io::Result<()> {
    let text = match versions::release_of(version).filter(|_| version > versions::FIRST) {
        Some(release) => format!("{BEFORE_VERSION}{version}{BEFORE_RELEASE}{release}"),
        None => FIRST_TEXT.to_owned(),
    };
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    // The padding covers any earlier text.
    file.write_all(format!("{text:79}\n").as_bytes())?;
    file.sync_all()
}

/// Returns the version in the file, or why a release with this newest version cannot use the directory.
fn parse(text: &str, newest: ClusterVersion) -> Result<ClusterVersion, String> {
    let parts = text.strip_prefix(BEFORE_VERSION).and_then(|rest| rest.split_once(BEFORE_RELEASE));
    let parsed = parts.and_then(|(version, release)| Some((version.parse().ok()?, release)));
    let parsed = if text == FIRST_TEXT { Some((versions::FIRST, "")) } else { parsed };
    let (version, release) = parsed.ok_or_else(|| format!("'{text}' is not the format of any release"))?;
    if versions::supports(newest, version) {
        return Ok(version);
    }
    let remedy = match versions::release_of(version.saturating_add(1)).filter(|_| version < newest) {
        Some(between) => format!("install Warren {between} first, and finalize that upgrade"),
        None => format!("install Warren {release}; a finalized upgrade cannot be reversed"),
    };
    Err(format!(
        "the data has cluster version {version}, this release supports {} and {newest}: {remedy}",
        newest - 1
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_only_rises_and_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let open = || FormatFile::open(dir.path()).unwrap();
        assert!(!open().raise(versions::OLDEST).unwrap());
        assert!(open().raise(versions::NEWEST).unwrap());
        assert!(!open().raise(versions::OLDEST).unwrap());
        assert!(open().raise(versions::NEWEST + 1).is_err());
        assert_eq!(open().version.into_inner(), versions::NEWEST);
    }

    #[test]
    fn errors_name_the_release_to_install() {
        assert_eq!(parse(FIRST_TEXT, 2), Ok(1));
        assert!(parse(FIRST_TEXT, 3).unwrap_err().contains("install Warren 0.1.0 first"));
        let later = "warren cluster version 4 of release 0.9.0";
        assert_eq!((parse(later, 4), parse(later, 5)), (Ok(4), Ok(4)));
        assert!(parse(later, 3).unwrap_err().contains("supports 2 and 3: install Warren 0.9.0;"));
        assert!(parse("warren data format 1", 2).unwrap_err().contains("'warren data format 1'"));
    }

    #[test]
    fn data_without_the_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("cold")).unwrap();
        assert!(matches!(FormatFile::open(dir.path()), Err(StorageError::UnsupportedVersion { .. })));
    }
}
