//! Everything that can differ between two runs of a node: files, sockets, the order of tasks and threads, clocks and
//! random numbers. The node and the store get these only from here.
//!
//! Normally the modules are those of the standard library and of tokio, so they cost nothing (`real`). With the
//! feature `simulation` they have the same names and signatures, but work on machines in memory whose behaviour
//! depends only on a seed (`simulated`). The code of the broker is the same in both cases.
//! `docs/internals/testing.md` describes how the simulation uses that.

pub mod private;
#[cfg(not(feature = "simulation"))]
mod real;
mod seeded;
#[cfg(feature = "simulation")]
mod simulated;

#[cfg(not(feature = "simulation"))]
pub use real::{fs, has_variable, mark, net, random, sync, task, thread, time, witness};
pub use seeded::Random;
#[cfg(feature = "simulation")]
pub use simulated::{control, fs, has_variable, mark, net, random, sync, task, thread, time, witness};

/// Whether this is a build for the simulation. Limits are then so small that short runs reach them.
pub const IS_SIMULATED: bool = cfg!(feature = "simulation");

/// Marks a rare branch, or a gap between two steps that must both happen. The simulation reports the marks that no
/// seed has reached, and crashes nodes at them. In a real broker it does nothing.
#[macro_export]
macro_rules! sometimes {
    ($name:literal) => {
        $crate::mark($name)
    };
}
