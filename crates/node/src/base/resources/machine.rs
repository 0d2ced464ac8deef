//! Resources of the machine and their use by this process.

use std::io;
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use warren_platform::fs::{self, read_to_string};
use warren_storage::ColdOptions;

/// Number of HTTP listeners, and the maximum number of connections for each.
const HTTP_SOCKETS: usize = 4;
const HTTP_CONNECTIONS_MAX: usize = 1024;
/// File descriptors reserved for stores, links to other nodes and their handshakes.
const OTHER_FILES_MAX: usize = 768;

/// Mount points of control groups: version 2, and the memory controller of version 1.
const CGROUP_2: &str = "/sys/fs/cgroup";
const CGROUP_1: &str = "/sys/fs/cgroup/memory";

/// Returns the resident memory of this process in bytes.
///
/// # Errors
/// If the system does not provide the value.
pub fn resident_bytes() -> io::Result<u64> {
    let statm = read_to_string("/proc/self/statm")?;
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    let pages = pages.ok_or_else(|| io::Error::other("unexpected format of /proc/self/statm"))?;
    Ok(pages.saturating_mul(rustix::param::page_size() as u64))
}

/// Returns the memory available to this process in bytes: that of the machine, or the limit of its control
/// group if lower. `None` if unknown.
#[must_use]
pub fn memory_bytes() -> Option<u64> {
    let machine = read_to_string("/proc/meminfo").ok().and_then(|text| memory_total(&text));
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = limit_files(&groups).into_iter().filter_map(|file| read_to_string(file).ok());
    // Groups without a limit contain "max" or a very large number.
    let limits = limits.filter_map(|text| text.trim().parse().ok());
    limits.chain(machine).min()
}

/// Returns the free disk space in bytes for a directory.
///
/// # Errors
/// If the directory does not exist or its file system does not provide the value.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    fs::space(dir).map(|(free, _)| free)
}

/// Returns the size of the file system with this directory, if it is known.
pub(crate) fn disk_bytes(dir: &Path) -> Option<u64> {
    fs::space(dir).ok().map(|(_, size)| size)
}

/// Returns the number of open file descriptors and their limit; 0 if unknown or unlimited.
pub fn open_files() -> (u64, u64) {
    let open = fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64);
    // Reading the directory opens one itself.
    (open.saturating_sub(1), getrlimit(Resource::Nofile).current.unwrap_or(0))
}

/// Connection limits that leave enough file descriptors for the stores: the log cannot continue without a new
/// segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileLimits {
    /// Maximum number of AMQP connections.
    pub client_connections: usize,
    /// Maximum number of connections per HTTP listener.
    pub(crate) http_connections: usize,
    /// Maximum number of open files of the cold store.
    pub cold_store_files: i32,
}

impl FileLimits {
    /// Raises the file descriptor limit to its maximum and divides it.
    #[must_use]
    pub fn acquire() -> Self {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let is_raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok();
        let files = if is_raised { maximum } else { current };
        Self::from_file_count(files.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX))
    }

    fn from_file_count(files: usize) -> Self {
        let http_connections = (files / 32).clamp(1, HTTP_CONNECTIONS_MAX);
        let cold_files = i32::try_from(files / 8).unwrap_or(i32::MAX);
        Self {
            client_connections: files - (files / 2).min(OTHER_FILES_MAX + HTTP_SOCKETS * http_connections),
            http_connections,
            cold_store_files: cold_files.min(ColdOptions::default().open_files_max),
        }
    }
}

/// Returns the total size of all files in a directory, including subdirectories.
pub fn directory_bytes(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let bytes = entries.flatten().map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path()),
        // Files may be deleted while they are counted.
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    });
    bytes.sum()
}

fn memory_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the limit files of the listed control groups and their parents.
fn limit_files(groups: &str) -> Vec<String> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, file) = match controllers {
            "" => (CGROUP_2, "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => (CGROUP_1, "memory.limit_in_bytes"),
            _ => continue,
        };
        let around = Path::new(path).ancestors().filter_map(Path::to_str);
        files.extend(around.map(|path| format!("{root}{}/{file}", path.trim_end_matches('/'))));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_disk_space_are_measured() {
        let (resident, memory) = (resident_bytes().unwrap(), memory_bytes().unwrap());
        assert!((1 << 20..memory).contains(&resident), "{resident} of {memory}");
        assert!(free_bytes(Path::new("/")).is_ok() && free_bytes(Path::new("/nowhere")).is_err());
    }

    #[test]
    fn connection_limits_reserve_files_for_the_stores() {
        for files in [64, 256, 512, 1024, 4096, 65_536, 1 << 20, usize::MAX] {
            let limits = FileLimits::from_file_count(files);
            let cold_files = usize::try_from(limits.cold_store_files).unwrap();
            let left =
                files - limits.client_connections - HTTP_SOCKETS * limits.http_connections - cold_files;
            assert!(left >= 256 || left >= files / 4, "{limits:?} leaves {left} of {files}");
        }
        assert_eq!(
            FileLimits::from_file_count(4096),
            FileLimits { client_connections: 2816, http_connections: 128, cold_store_files: 256 }
        );
        assert_eq!(
            FileLimits::from_file_count(1 << 20),
            FileLimits {
                client_connections: (1 << 20) - 4864,
                http_connections: 1024,
                cold_store_files: 256
            }
        );
        assert!(FileLimits::acquire().client_connections > 0);
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
    }

    #[test]
    fn limits_of_the_control_group_and_its_parents_are_read() {
        assert_eq!(
            limit_files("0::/system.slice/warren\n"),
            [
                "/sys/fs/cgroup/system.slice/warren/memory.max",
                "/sys/fs/cgroup/system.slice/memory.max",
                "/sys/fs/cgroup/memory.max",
            ]
        );
        assert_eq!(
            limit_files("9:cpu:/x\n4:hugetlb,memory:/x\nnonsense"),
            ["/sys/fs/cgroup/memory/x/memory.limit_in_bytes", "/sys/fs/cgroup/memory/memory.limit_in_bytes"]
        );
    }

    #[test]
    fn the_total_memory_is_read_in_kilobytes() {
        assert_eq!(memory_total("MemFree:  1 kB\nMemTotal:       24 kB\n"), Some(24 * 1024));
        assert_eq!(memory_total("MemTotal: many"), None);
    }
}
