//! Load, faulty clients and scarce resources.

pub(crate) mod alarms;
mod backpressure;
mod boundary_values;
mod costs;
mod load;
pub(crate) mod memory;
mod overload;
mod perf;
mod robustness;
mod shapes;
mod strangers;
mod tenants;
