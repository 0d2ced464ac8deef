//! The file `FORMAT` in a data directory. It names the cluster version of the data, so that an earlier release
//! stops before it reads or changes anything.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};

use warren_broker::versions::{self, ClusterVersion};
use warren_platform::fs::{self, Existing};
use warren_platform::has_variable;

use super::directory::sync_dir;
use super::error::StorageError;

/// The file reads: `warren formats 21, cluster version 1 of release 0.1.0`. The first number is
/// [`versions::REVISION`].
const BEFORE_RELEASE: &str = " of release ";

/// Returns the newest cluster version that this process supports.
///
/// Tests of upgrades need later releases, whose part the program plays with the same formats. With the variable
/// `WARREN_TEST_NEXT_VERSION` it supports one more version. With `WARREN_TEST_LATER_VERSION` it is so far ahead that it must
/// convert the data of both others.
pub fn newest_version() -> ClusterVersion {
    if has_variable("WARREN_TEST_LATER_VERSION") {
        return versions::NEWEST + 3;
    }
    versions::NEWEST + u16::from(has_variable("WARREN_TEST_NEXT_VERSION"))
}

/// Returns the oldest cluster version with which this process serves clients. It converts older data first.
pub fn oldest_version() -> ClusterVersion {
    versions::oldest(newest_version())
}

/// The file `FORMAT` of a locked directory.
#[derive(Debug)]
pub struct FormatFile {
    path: PathBuf,
    version: AtomicU16,
    newest: ClusterVersion,
}

impl FormatFile {
    /// Reads the file, or creates it in a new directory. That gets the oldest supported version, because the node
    /// may join a cluster that is being upgraded.
    pub(super) fn open(dir: &Path, newest: ClusterVersion) -> Result<Self, StorageError> {
        let path = dir.join("FORMAT");
        repair(&path, newest)?;
        let version = match fs::read(&path) {
            Ok(text) => parse(String::from_utf8_lossy(&text).trim_end(), newest),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(StorageError::read(&path, 0)(error));
            }
            Err(_) if fs::is_present(dir.join("log")) || fs::is_present(dir.join("cold")) => {
                Err("the file is missing although the directory contains data; restore it from FORMAT.copy or from a backup"
                    .to_owned())
            }
            Err(_) => {
                let draft = dir.join("FORMAT.tmp");
                let written =
                    write(&draft, versions::oldest(newest)).and_then(|()| fs::rename(&draft, &path));
                written.map_err(StorageError::io("write", &path))?;
                sync_dir(dir)?;
                Ok(versions::oldest(newest))
            }
        };
        match version {
            Ok(version) => keep_copy(&path).map(|()| Self { path, version: version.into(), newest }),
            Err(reason) => Err(StorageError::UnsupportedVersion { path, reason }),
        }
    }

    /// Returns the version in the file. No data in the directory is newer.
    pub fn version(&self) -> ClusterVersion {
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
        if version > self.newest {
            let reason =
                format!("the cluster now uses version {version}; install the release of the other nodes");
            return Err(StorageError::UnsupportedVersion { path: self.path.clone(), reason });
        }
        // The copy comes first: with an older version, a repair could let a release open data that it cannot read.
        let copy = copy_of(&self.path);
        write(&copy, version).map_err(StorageError::io("write", &copy))?;
        write(&self.path, version).map_err(StorageError::io("write", &self.path))?;
        self.version.store(version, Ordering::Relaxed);
        Ok(true)
    }
}

fn copy_of(path: &Path) -> PathBuf {
    path.with_extension("copy")
}

/// Makes the second copy equal to a valid file.
fn keep_copy(path: &Path) -> Result<(), StorageError> {
    let (text, copy) = (fs::read(path).map_err(StorageError::read(path, 0))?, copy_of(path));
    if fs::read(&copy).is_ok_and(|copied| copied == text) {
        return Ok(());
    }
    let written = fs::open_private(&copy, Existing::Truncate).and_then(|mut file| file.write_all(&text));
    written.map_err(StorageError::io("write", copy))
}

/// Writes the file again from its second copy if the disk has damaged it. Any other difference is left for the caller
/// to refuse, because it may be the work of another release.
fn repair(path: &Path, newest: ClusterVersion) -> Result<(), StorageError> {
    let Ok(copy) = fs::read(copy_of(path)) else { return Ok(()) };
    let version_in = |text: &[u8]| parse(String::from_utf8_lossy(text).trim_end(), newest);
    let is_damaged = match fs::read(path) {
        Ok(text) => {
            let wrong_bits: u32 = text.iter().zip(&copy).map(|(one, other)| (one ^ other).count_ones()).sum();
            let is_garbled =
                (text.len() == copy.len() && wrong_bits == 1) || text.iter().all(|byte| *byte == 0);
            is_garbled && version_in(&text).is_err()
        }
        Err(error) => crate::unreadable::is_lost_data(&error),
    };
    let Some(version) = version_in(&copy).ok().filter(|_| is_damaged) else { return Ok(()) };
    tracing::warn!("'{}' is damaged: restoring it from its second copy", path.display());
    write(path, version).map_err(StorageError::io("write", path))
}

/// Overwrites the file with one write to one sector. A new file would make the directory look like a copy of itself.
fn write(path: &Path, version: ClusterVersion) -> io::Result<()> {
    let release = versions::release_of(version).unwrap_or("0.0.0-test");
    let text = format!("{}{version}{BEFORE_RELEASE}{release}", before_version());
    let mut file = fs::open_private(path, Existing::Keep)?;
    // The padding covers any earlier text.
    file.write_all(format!("{text:79}\n").as_bytes())?;
    file.sync_all()
}

fn before_version() -> String {
    format!("warren formats {}, cluster version ", versions::REVISION)
}

/// Returns the version in the file, or why a release with this newest version cannot use the directory.
fn parse(text: &str, newest: ClusterVersion) -> Result<ClusterVersion, String> {
    let rest = text.strip_prefix(&before_version());
    if rest.is_none() && text.starts_with("warren ") {
        return Err(format!(
            "the data was written by a development build from before release 0.1.0 ('{text}'), and is \
             unchanged: start that build again and run `warren backup FILE` with it, then start this release \
             with an empty data directory and run `warren restore FILE`; see \"Upgrading\" in CHANGELOG.md"
        ));
    }
    let parts = rest.and_then(|rest| rest.split_once(BEFORE_RELEASE));
    let parsed = parts.and_then(|(version, release)| Some((version.parse().ok()?, release)));
    let (version, release) = parsed.ok_or_else(|| format!("'{text}' is not the format of any release"))?;
    if (versions::FIRST..=newest).contains(&version) {
        return Ok(version);
    }
    Err(format!(
        "the data has cluster version {version}, this release reads {} to {newest}: install Warren {release} or \
         later; a finalized upgrade cannot be reversed",
        versions::FIRST
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_only_rises_and_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let open = |newest| FormatFile::open(dir.path(), newest);
        assert!(!open(3).unwrap().raise(2).unwrap());
        assert!(open(2).unwrap().raise(3).is_err());
        assert!(open(3).unwrap().raise(3).unwrap());
        assert!(!open(3).unwrap().raise(2).unwrap());
        assert_eq!(open(3).unwrap().version(), 3);
        assert!(open(2).is_err());
    }

    #[test]
    fn every_later_release_reads_the_first_version() {
        for newest in 1..10 {
            assert_eq!(parse("warren formats 21, cluster version 1 of release 0.1.0", newest), Ok(1));
        }
    }

    #[test]
    fn errors_name_the_release_to_install() {
        let later = format!("{}4 of release 0.9.0", before_version());
        assert_eq!((parse(&later, 4), parse(&later, 5)), (Ok(4), Ok(4)));
        assert!(parse(&later, 3).unwrap_err().contains("reads 1 to 3: install Warren 0.9.0 or later;"));
        assert!(parse("garbage", 1).unwrap_err().contains("'garbage'"));
    }

    #[test]
    fn data_of_development_builds_with_other_formats_is_refused() {
        for text in ["warren data format 2", "warren cluster version 2 of release 0.1.0"] {
            assert!(parse(text, 2).unwrap_err().starts_with("the data was written by a development build"));
        }
    }

    #[test]
    fn data_without_the_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("cold")).unwrap();
        assert!(matches!(FormatFile::open(dir.path(), 1), Err(StorageError::UnsupportedVersion { .. })));
    }
}
