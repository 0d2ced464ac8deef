//! The process around a node, and the commands that need no running one.
//!
//! - `settings`: the configuration, from options, variables and the file; `reload`: reads it again at SIGHUP
//! - `logging`: the log; `systemd`: notifications for the service manager
//! - `load_definitions`: the definitions that are imported at each start
//! - `temporary`: `warren server --temporary` and `warren demo`
//! - `check`: `warren check`

pub(crate) mod check;
pub(crate) mod load_definitions;
pub(crate) mod logging;
pub(crate) mod reload;
pub(crate) mod settings;
pub(crate) mod systemd;
pub(crate) mod temporary;
