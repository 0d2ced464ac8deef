//! The Unix socket `control.sock` in the data directory. It serves the HTTP API without a login, so only the
//! owner of the process may connect.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixSocket};

const BACKLOG: u32 = 128;

/// Returns the path of the control socket in a data directory.
#[must_use]
pub fn control_socket_path(data_dir: &Path) -> PathBuf {
    data_dir.join("control.sock")
}

/// The listening socket. Its file is deleted when it is dropped, because some backup tools fail on sockets.
#[derive(Debug)]
pub(super) struct ControlSocket {
    pub(super) listener: UnixListener,
    path: PathBuf,
}

impl ControlSocket {
    /// Creates the socket. The data directory is locked, so an existing file is left from an earlier run.
    pub(super) fn bind(path: &Path) -> io::Result<Self> {
        // If the file remains, `bind` fails.
        let _ = fs::remove_file(path);
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // Connections are refused until `listen`, so none can use the initial permissions.
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        Ok(Self { listener: socket.listen(BACKLOG)?, path: path.to_owned() })
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
