//! Export and import of definitions in RabbitMQ's file format.
//!
//! - `export`: creates the file; `hashes`: its password hashes
//! - `section`: the sections of a file in import order
//! - `step`: the commands for an object of a file; `fields`: reads its fields
//! - `users`, `vhosts`, `settings`, `objects`: conversions by type of object
//! - `import`: executes the commands on the node or on a copy, and continues after errors
//! - `at_start`: the import at each start, which waits for a majority and for disk space
//! - `boundary`: keeps the commands inside one virtual host
//! - `report`: the result for each object; `details`: the access that it gives
//! - `http`: the API paths

mod at_start;
mod boundary;
mod details;
mod export;
mod fields;
mod hashes;
mod http;
mod import;
mod objects;
mod report;
mod section;
mod settings;
mod step;
mod updates;
mod users;
mod vhosts;

pub use at_start::import_at_start;
pub use boundary::Boundary;
pub(crate) use export::{export, parameters_with_passwords};
pub use export::{export_with_passwords, limits_parameter, policy_parameter, vhost_parameter};
pub use http::routes;
pub use import::{Mode, dry_run, import, read};
pub use report::{ImportCounts, ImportOutcome, ImportReport, ReportedObject};
pub use updates::Update;
